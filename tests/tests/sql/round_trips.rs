//! How many round trips to PostgreSQL a request needs. The proxy does not count the pings of a pool.

use std::time::Duration;

use idempotent_runtime::store::Token;
use idempotent_tests::{
    payments::{Payments, settings},
    postgres::{PostgresDatabase, proxied},
    service::Service,
    store::{Commands as _, claim, key},
    wait::eventually,
};
use tokio::time::sleep;

use super::stores;

#[tokio::test]
async fn a_request_needs_two_round_trips_a_replay_one_a_call_two_more_and_the_input_none() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 1);
    let store = stores::postgres(pool).await;
    Payments::on(store)
        .assert_round_trips(|| proxy.round_trips())
        .await;
}

#[tokio::test]
async fn only_a_runtime_with_a_workflow_and_a_worker_asks_for_due_journals() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 1);
    let store = stores::postgres(pool.clone()).await;
    // The only connection is free when the check of the table has ended.
    drop(pool.acquire().await.unwrap());
    let before = proxy.round_trips();
    let _without_workflows = Service::on([store.clone()]).replica_with(settings());
    let _without_worker = Payments::on(store.clone());
    sleep(Duration::from_millis(500)).await;
    assert_eq!(proxy.round_trips(), before);

    let _with_worker = Payments::with_worker(store);
    eventually("the worker asks", async || proxy.round_trips() > before + 3).await;
}

/// The pool pings a connection when it is taken, and again when it is given back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_that_follow_each_other_keep_their_connection_and_do_not_test_it() {
    const WRITES: u64 = 500;
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 10);
    let store = stores::postgres(pool).await;
    let client = tokio::spawn(async move {
        for n in 0..WRITES {
            store.claim(&key(n), claim(Token::unique())).await.unwrap();
        }
    });
    client.await.unwrap();
    // On a busy machine, some writes come too late, or wait so long that they are sent alone.
    let pings = proxy.pings() as u64;
    assert!(pings < WRITES, "{pings}");
}
