//! A replica with a wrong key, or without one, neither misreads nor overwrites an entry.

use std::{sync::Arc, time::Duration};

use axum::http::StatusCode;
use idempotent_runtime::{
    ErrorKind, MemoryStore,
    once::OnceError,
    operator::{Decision, OperatorHandle},
    store::Encryption,
    testing::LeasedStore,
};
use idempotent_tests::{background::Reports, postgres::PostgresDatabase, sqlite::SqliteFile};
use tokio::time::Instant;

use super::{
    replica::{Replica, new_key, old_key},
    stores::{self, AnyStore, on_each_store, read},
};

fn wrong_keys() -> [Option<Encryption>; 3] {
    let wrong = Encryption::new(new_key());
    [None, Some(wrong.clone()), Some(wrong.accept_plaintext())]
}

#[tokio::test]
async fn each_operation_on_a_workflow_fails_and_changes_nothing() {
    on_each_store(async |store| {
        let close = || Decision::close(StatusCode::GONE, "cancelled");
        let owner = Replica::encrypting(&store);
        let open = owner.start("open").await.unwrap();
        let closed = owner.start("closed").await.unwrap();
        let forgotten = owner.start("forgotten").await.unwrap();
        owner.decide(closed, close()).await.unwrap();
        owner.decide(forgotten, close()).await.unwrap();
        owner.runtime.operator().forget(forgotten).await.unwrap();

        for (name, id) in [("open", open), ("closed", closed), ("forgotten", forgotten)] {
            let before = read(&store, id).await;
            let token = u128::from_be_bytes(*before.token().as_bytes());
            let version = format!("{token:032x}").parse().unwrap();
            for encryption in wrong_keys() {
                let replica = Replica::new(&store, encryption);
                let operator = replica.runtime.operator();
                let errors = [
                    replica.start(name).await.err(),
                    replica.runtime.wake(name).await.err(),
                    operator.find(id).await.err(),
                    operator.forget(id).await.err(),
                    operator.decide(id, version, close()).await.err(),
                    operator.cancel(id).await.err(),
                ];
                let kinds = errors.map(|error| error.map(|error| error.kind()));
                assert_eq!(kinds, [Some(ErrorKind::Store); 6], "{name}");
                replica.drain().await;
                assert_eq!(read(&store, id).await.to_bytes(), before.to_bytes());
            }
        }
    })
    .await;
}

#[tokio::test]
async fn once_does_not_run_again_and_its_result_is_not_forgotten() {
    on_each_store(async |store| {
        let owner = Replica::encrypting(&store);
        let result = owner.once("report").await.unwrap();
        for encryption in wrong_keys() {
            let replica = Replica::new(&store, encryption);
            assert_eq!(
                replica.once("report").await,
                Err(OnceError::StoreUnavailable)
            );
            let id = OperatorHandle::id_of_once("report");
            let error = replica.runtime.operator().forget(id).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Store);
            replica.drain().await;
            assert_eq!(replica.effect_count(), 0);
        }
        assert_eq!(owner.once("report").await, Ok(result));
    })
    .await;
}

#[tokio::test]
async fn a_transaction_does_not_run_again() {
    let file = SqliteFile::new();
    let database = PostgresDatabase::new().await;
    let sqlite: AnyStore = Arc::new(stores::sqlite(file.pool()).await);
    let postgres: AnyStore = Arc::new(stores::postgres(database.pool(4)).await);
    for (store, path) in [
        (&sqlite, "/sqlite"),
        (&postgres, "/postgres"),
        (&postgres, "/own"),
    ] {
        let owner = Replica::encrypting(store).with_pool(database.pool(1));
        owner.complete(path, "tea").await;
        for encryption in wrong_keys() {
            let replica = Replica::new(store, encryption).with_pool(database.pool(1));
            replica.send(path, "tea").await.assert_fresh(503);
            replica.drain().await;
            assert_eq!(replica.effect_count(), 0);
        }
        owner.send(path, "tea").await.assert_replayed(201);
    }
}

#[tokio::test(start_paused = true)]
async fn each_failed_decryption_is_counted() {
    for encryption in wrong_keys() {
        Reports::of(async |reports| {
            let failures = || reports.value("decryption_failed").unwrap();
            let store: AnyStore = Arc::new(MemoryStore::new());
            let owner = Replica::encrypting(&store);
            let record = owner.complete("/plain", "tea").await;
            owner.leave_open("tea").await;
            assert_eq!(failures(), 0);

            let replica = Replica::new(&store, encryption);
            replica.runtime.operator().find(record).await.unwrap_err();
            assert_eq!(failures(), 1);
            assert_eq!(replica.listed().await, []);
            assert_eq!(failures(), 2);
            replica.send("/plain", "tea").await.assert_fresh(503);
            assert!(failures() > 2);
        })
        .await;
    }
}

#[tokio::test]
async fn journals_that_cannot_be_decrypted_hide_no_other_from_the_list_or_the_worker() {
    const MORE_THAN_A_PAGE: usize = 120;
    on_each_store(async |store| {
        let other = Replica::new(&store, Some(Encryption::new(new_key())));
        for number in 0..MORE_THAN_A_PAGE {
            other.start(&number.to_string()).await.unwrap();
        }
        for (body, encryption) in [("tea", None), ("coffee", Some(Encryption::new(old_key())))] {
            let replica = Replica::new(&store, encryption.clone());
            let id = replica.leave_open(body).await;
            assert_eq!(replica.listed().await, [id]);
            let stats = replica.runtime.operator().journal_stats().await.unwrap();
            assert_eq!(stats.open, MORE_THAN_A_PAGE + 1);

            let worker = Replica::with_worker(&store, encryption);
            worker.wait_until_finished(id).await;
            worker.drain().await;
            assert_eq!(worker.effect_count(), 1);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn rejected_retries_delay_neither_other_keys_nor_the_shutdown() {
    for encryption in wrong_keys() {
        let store: AnyStore = Arc::new(LeasedStore::new());
        let owner = Replica::encrypting(&store);
        owner.complete("/plain", "tea").await;
        owner.leave_open("tea").await;
        let replica = Replica::new(&store, encryption);
        for path in ["/plain", "/order"].repeat(10) {
            replica.send(path, "tea").await.assert_fresh(503);
        }
        let began = Instant::now();
        replica.complete("/plain", "coffee").await;
        replica.drain().await;
        assert_eq!(began.elapsed(), Duration::ZERO);
    }
}
