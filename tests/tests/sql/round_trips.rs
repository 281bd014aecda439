//! How many round trips to PostgreSQL a request needs. The pings of the pool are not counted.

use std::time::Duration;

use idempotent_tests::{
    payments::{Payments, settings},
    postgres::{PostgresDatabase, proxied},
    service::Service,
    wait::eventually,
};
use tokio::time::sleep;

use super::stores;

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_request_needs_two_round_trips_a_replay_one_a_call_two_more_and_the_input_none() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 1);
    let store = stores::postgres(pool).await;
    Payments::on(store)
        .assert_round_trips(|| proxy.round_trips())
        .await;
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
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
