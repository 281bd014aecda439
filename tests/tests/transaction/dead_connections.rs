//! Connections on which nothing arrives any more, for example after a failover. The pool must not
//! wait for them.

use std::time::Duration;

use futures_util::future::join_all;
use idempotent_tests::{
    http::{Outcome::Fresh, until},
    log::Log,
    postgres::{PostgresDatabase, proxied, with_acquire_timeout},
    proxy::{Proxy, Then},
};
use tokio::time::timeout;

use crate::order_service::OrderService;

/// A service that reaches its server through a proxy. All connections of its pool are open.
async fn behind_proxy(connections: u32) -> (OrderService, Proxy, PostgresDatabase) {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), connections);
    let service = OrderService::with_pool(pool.clone()).await;
    drop(join_all((0..connections).map(|_| pool.acquire())).await);
    for number in 0..10 {
        let reply = service.order(&number.to_string(), "milk", "succeed").await;
        reply.assert_fresh(201);
    }
    until(|| pool.num_idle() == connections as usize).await;
    (service, proxy, database)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_connections_are_replaced_at_once() {
    let (service, proxy, _database) = behind_proxy(2).await;
    proxy.strand();
    let keys = ["a", "b", "c", "d"];
    let orders = join_all(keys.map(|key| service.order(key, "tea", "succeed")));
    let replies = timeout(Duration::from_secs(5), orders).await.unwrap();
    assert!(replies.iter().all(|reply| reply.outcome() == Fresh(201)));
    assert_eq!(service.rows("tea").await, 4);
}

#[tokio::test]
async fn a_commit_without_an_answer_blocks_no_place_in_the_pool() {
    let (log, _guard) = Log::begin();
    let (service, proxy, _database) = behind_proxy(1).await;
    proxy.lose_reply_to(b"COMMIT", Then::Hang);
    let first = service.order("k", "tea", "succeed").await;
    assert_eq!(first.problem(), "urn:idempotency:store-unavailable");
    assert_eq!(log.with("has not answered the commit within 60s").len(), 1);
    let again = service.order("k", "tea", "succeed");
    let again = timeout(Duration::from_secs(5), again).await.unwrap();
    again.assert_replayed(201);
    assert_eq!(service.rows("tea").await, 1);
}

/// Otherwise each duplicate would wait for a time limit of its own, one after another.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicates_are_rejected_together() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 2);
    let pool = with_acquire_timeout(&pool, Duration::from_secs(3));
    let service = OrderService::with_pool(pool).await;
    proxy.stall();
    let duplicates = join_all((0..20).map(|_| service.order("k", "tea", "succeed")));
    let replies = timeout(Duration::from_secs(8), duplicates).await.unwrap();
    assert!(replies.iter().all(|reply| reply.status == 503));
}

#[tokio::test]
async fn a_silent_begin_ends_soon_after_the_timeout_of_the_pool() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 1);
    let pool = with_acquire_timeout(&pool, Duration::from_secs(3));
    let service = OrderService::with_pool(pool).await;
    proxy.stall_after(b"BEGIN");
    let order = service.order("k", "tea", "succeed");
    let reply = timeout(Duration::from_secs(20), order).await.unwrap();
    reply.assert_fresh(503);
}

/// For example while `VACUUM FULL` locks the table.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_leaves_during_its_claim_blocks_no_place_in_the_pool() {
    let database = PostgresDatabase::new().await;
    let pool = database.pool(1);
    let service = OrderService::with_pool(pool.clone()).await;
    let elsewhere = database.pool(1);
    let mut transaction = elsewhere.begin().await.unwrap();
    let lock = sqlx::raw_sql("LOCK TABLE idempotency_records IN ACCESS EXCLUSIVE MODE");
    lock.execute(&mut *transaction).await.unwrap();
    timeout(
        Duration::from_millis(500),
        service.order("k", "tea", "succeed"),
    )
    .await
    .unwrap_err();
    drop(
        timeout(Duration::from_secs(3), pool.acquire())
            .await
            .unwrap()
            .unwrap(),
    );
}
