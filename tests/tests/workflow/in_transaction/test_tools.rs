//! What a user's tests see of the workflows that a transaction starts.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use axum::extract::State;
use futures_util::FutureExt as _;
use idempotent_runtime::{
    SqliteStore, Tx,
    testing::{crash_test, finish_workflows},
};
use idempotent_tests::{
    provider::{Plan, Provider},
    shop::{Shop, checkout::charge_and_ship},
    sqlite::SqliteFile,
    store::HOUR,
};
use parking_lot::Mutex;
use sqlx::Sqlite;
use tokio::time::{Instant, sleep};

use super::service::{Database, Forgotten, Payment, SendReceipt, order, without_worker};

#[tokio::test]
async fn a_unit_test_sees_what_a_handler_would_start() {
    let shop = Database::<Sqlite>::new().await;
    let (tx, receiver) = Tx::lend(shop.pool.begin().await.unwrap());
    let script = "not a number".to_owned();
    let handler = order::<Sqlite>(State(Provider::default()), tx.into(), script.into());
    assert_eq!(handler.into_inner().await.status(), 201);

    let receipts = [SendReceipt { item: "tea".into() }];
    assert_eq!(receiver.started::<SendReceipt>(), receipts);
    receiver.take().unwrap().commit().await.unwrap();
    assert_eq!(receiver.started::<SendReceipt>(), receipts);
    assert_eq!(shop.orders_and_mails().await, (1, 0));

    let unstorable = catch_unwind(AssertUnwindSafe(|| receiver.started::<Forgotten>().len()));
    let message = unstorable.unwrap_err().downcast::<String>().unwrap();
    assert!(message.contains("does not round-trip"), "{message}");
}

#[tokio::test]
async fn finish_workflows_needs_no_worker_and_finishes_what_workflows_start() {
    let shop = Database::<Sqlite>::new().await;
    shop.runtime.drain(HOUR).await.unwrap();
    let front = shop.replica(without_worker).await;
    for _ in 0..8 {
        front.provider.next("mail", Plan::RefuseConnection);
    }
    let payment = Payment::<Sqlite>::new("");
    front.runtime.start("payment-1", payment).await.unwrap();
    finish_workflows(&front.runtime).await;
    assert_eq!(front.provider.all_effects(), "charge 5, mail 5");
}

#[tokio::test(start_paused = true)]
async fn finish_workflows_fails_with_the_error_and_waits_for_no_backoff() {
    let shop = Shop::leased().with_script(charge_and_ship);
    let front = shop.front();
    front.fail_at("ship", "a", Plan::ServerError).await;
    shop.provider.always("ship", Plan::ServerError);
    let began = Instant::now();
    let finished = AssertUnwindSafe(finish_workflows(&front.runtime)).catch_unwind();
    let message = finished.await.unwrap_err().downcast::<String>().unwrap();
    let error = "the step `ship` has failed: 500 Internal Server Error";
    assert!(message.contains(error), "{message}");
    assert_eq!(began.elapsed().as_secs(), 0);
}

#[tokio::test(start_paused = true)]
async fn finish_workflows_waits_for_a_running_attempt() {
    let shop = Shop::leased().with_script(charge_and_ship);
    let front = shop.front();
    let payment = front.pay_until("charge", "a", Plan::WaitAtGate).await;
    let finished = tokio::spawn(async move { finish_workflows(&front.runtime).await });
    sleep(Duration::from_secs(5)).await;
    assert!(!finished.is_finished());
    shop.provider.open_gate();
    finished.await.unwrap();
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5");
    assert_eq!(payment.await.unwrap(), "201");
}

#[tokio::test]
async fn no_crash_loses_or_repeats_the_workflow_that_a_step_starts() {
    let database = Mutex::new(None);
    let set_up = async || {
        let file = SqliteFile::new();
        let pool = file.pool();
        Database::migrate(&pool).await;
        let store = SqliteStore::new(pool.clone(), "shop").await.unwrap();
        *database.lock() = Some((pool, file));
        (store, Provider::default(), Payment::<Sqlite>::new(""))
    };
    crash_test(set_up, async |_, response| {
        let (pool, _file) = database.lock().take().unwrap();
        let count = "SELECT count(*) FROM idempotency_records WHERE workflow = 'receipt'";
        let receipts: i64 = sqlx::query_scalar(count).fetch_one(&pool).await.unwrap();
        assert_eq!(receipts, i64::from(response.is_some()));
    })
    .await;
}
