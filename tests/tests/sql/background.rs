//! The statements of background tasks.

use std::{future::pending, time::Duration};

use async_trait::async_trait;
use axum::{Extension, Router, routing::post};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, idempotent,
    messages::{Consumer, Delivery, Event, Inbox, Message, MessageBusSettings},
    store::{Entry, Put, StorageKey, Store, StoreError, Token},
    testing::LeasedStore,
};
use idempotent_tests::{
    background::{Reports, skip_a_minute},
    http::{keyed, send, until},
    postgres::{PostgresDatabase, proxied},
    proxy::Proxy,
    service::Service,
    sqlite::SqliteFile,
    store::{Commands as _, key, record},
    wait::eventually,
};
use serde::Deserialize;
use sqlx::Executor as _;
use tokio::time::sleep;

use super::stores;

/// The numbers of round trips and of connections, when the pool has sent its last ping.
async fn settled(proxy: &Proxy) -> (usize, usize) {
    let traffic = || (proxy.round_trips(), proxy.connections());
    eventually("the traffic ends", async || {
        let before = traffic();
        sleep(Duration::from_millis(500)).await;
        traffic() == before
    })
    .await;
    traffic()
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn an_idle_service_purges_once_and_then_sends_nothing() {
    Reports::of(async |reports| {
        let database = PostgresDatabase::new().await;
        let (proxy, pool) = proxied(database.url(), 1);
        let store = stores::postgres(pool).await;
        let id = key(1);
        let expired = store.complete(&id, Token::unique(), record(1), Duration::ZERO);
        expired.await.unwrap();
        let replica = Service::on([store]).replica();
        replica.send("/", "x").await.assert_fresh(201);
        replica.runtime.drain(Duration::from_mins(1)).await.unwrap();
        skip_a_minute().await;
        let admin = database.pool(1);
        eventually("the expired row is purged", async || {
            let rows = admin.fetch_all("SELECT 1 FROM idempotency_records").await;
            rows.unwrap().len() == 1
        })
        .await;
        until(|| reports.value("journals_open") == Some(0)).await;

        let before = settled(&proxy).await;
        for _ in 0..30 {
            skip_a_minute().await;
        }
        assert_eq!(settled(&proxy).await, before);
    })
    .await;
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_purge_that_cannot_work_is_reported_with_the_reason_of_the_server() {
    const SLOW_DELETE: &str = "
        CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_sleep(60); RETURN NULL; END';
        CREATE TRIGGER slow BEFORE DELETE ON idempotency_records EXECUTE FUNCTION slow()";
    const DISCONNECT: &str = "
        SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity
        WHERE datname = current_database() AND pid <> pg_backend_pid()";
    for (change, setting, reason) in [
        ("", Some(("role", "pg_read_all_data")), "permission denied"),
        ("DROP TABLE idempotency_records", None, "does not exist"),
        (
            SLOW_DELETE,
            Some(("statement_timeout", "200")),
            "statement timeout",
        ),
    ] {
        Reports::of(async |reports| {
            let database = PostgresDatabase::new().await;
            let pool = database.pool(1);
            let replica = Service::on([stores::postgres(pool.clone()).await]).replica();
            replica.send("/", "x").await.assert_fresh(201);
            pool.execute(change).await.unwrap();
            let options = pool.connect_options().as_ref().clone();
            pool.set_connect_options(options.options(setting));
            database.pool(1).execute(DISCONNECT).await.unwrap();

            for attempt in 1..=3 {
                skip_a_minute().await;
                until(|| reports.errors("purge") == Some(attempt)).await;
            }
            let [warning] = reports.warnings("purge").try_into().unwrap();
            assert!(warning.contains(reason), "{warning}");
        })
        .await;
    }
}

/// A store whose purge never ends.
struct Hanging(LeasedStore);

#[async_trait]
impl Store for Hanging {
    async fn get(&self, key: &StorageKey) -> Result<Option<Entry>, StoreError> {
        self.0.get(key).await
    }

    async fn put(
        &self,
        key: &StorageKey,
        entry: Entry,
        lifetime: Duration,
    ) -> Result<Put, StoreError> {
        self.0.put(key, entry, lifetime).await
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>, StoreError> {
        self.0.remove(key, token).await
    }

    async fn purge(&self) -> Result<u64, StoreError> {
        pending().await
    }
}

#[idempotent]
async fn order() {}

#[tokio::test]
async fn a_store_that_hangs_does_not_hold_up_the_purge_of_another() {
    let file = SqliteFile::new();
    let store = stores::sqlite(&file).await;
    let id = key(1);
    let expired = store.complete(&id, Token::unique(), record(1), Duration::ZERO);
    expired.await.unwrap();
    let runtime = IdempotencyRuntime::builder(Caller::shared())
        .store(Hanging(LeasedStore::new()))
        .transactions(store.clone())
        .build()
        .unwrap();
    let app = Router::new()
        .route("/", post(order))
        .layer(Extension(runtime));
    send(&app, keyed("/", "k", "")).await.assert_fresh(200);
    skip_a_minute().await;
    eventually("the expired row is purged", async || {
        let rows = store.pool().fetch_all("SELECT 1 FROM idempotency_records");
        rows.await.unwrap().is_empty()
    })
    .await;
}

#[derive(Deserialize)]
struct Placed;

impl Event for Placed {
    const TYPE: &'static str = "placed";
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_failed_purge_of_the_inbox_is_reported_fails_no_message_and_is_silent_when_idle() {
    const REJECT_DELETE: &str = "
        CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql
            AS $$ BEGIN RAISE 'rows are kept for ever'; END $$;
        CREATE TRIGGER reject BEFORE DELETE ON inbox_messages EXECUTE FUNCTION reject()";
    Reports::of(async |reports| {
        let database = PostgresDatabase::new().await;
        let (proxy, pool) = proxied(database.url(), 2);
        Inbox::migrate(&pool).await.unwrap();
        pool.execute(REJECT_DELETE).await.unwrap();
        let inbox = Inbox::new(pool, "billing").await.unwrap();
        let billing = Consumer::new(inbox, MessageBusSettings::default())
            .unwrap()
            .on(|_: Delivery<Placed>, _| async { Ok(()) });
        assert_eq!(reports.errors("inbox_purge"), Some(0));
        for minute in 1..=3 {
            for message in ["a", "b"] {
                let message = Message::new(format!("{minute}{message}"), Placed::TYPE, "null");
                assert_eq!(billing.deliver(&message).await, Ok(()));
            }
            assert_eq!(reports.errors("inbox_purge"), Some(minute));
            skip_a_minute().await;
        }
        let [warning] = reports.warnings("inbox_purge").try_into().unwrap();
        assert!(warning.contains("rows are kept for ever"), "{warning}");

        let before = settled(&proxy).await;
        for _ in 0..70 {
            skip_a_minute().await;
        }
        assert_eq!(settled(&proxy).await, before);
    })
    .await;
}
