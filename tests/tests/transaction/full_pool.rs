//! Transactions that wait for a full pool while no new connection can be opened.

use std::time::Duration;

use futures_util::future::{join, join_all};
use idempotent_tests::{
    http::{Reply, send, until},
    postgres::{PostgresDatabase, proxied, with_acquire_timeout},
    proxy::{NewConnections, Proxy},
};
use sqlx::PgPool;
use tokio::time::{sleep, timeout};

use crate::order_service::{OrderService, order};

const SECOND: Duration = Duration::from_secs(1);

/// Leaves the pool with this number of connections, and refuses all further ones.
async fn refuse_logins_after(connections: usize, pool: &PgPool, proxy: &Proxy) {
    until(|| pool.num_idle() == pool.size() as usize).await;
    while let Some(idle) = pool.try_acquire() {
        drop(idle.detach());
    }
    drop(join_all((0..connections).map(|_| pool.acquire())).await);
    until(|| pool.num_idle() == connections).await;
    proxy.set_new_connections(NewConnections::Refused);
}

/// Sends orders at the same time. Each handler takes `millis`.
async fn burst(service: &OrderService, orders: usize, millis: u64) -> Vec<Reply> {
    let orders = (0..orders).map(|number| order(&number.to_string(), "tea", "succeed", millis));
    join_all(orders.map(|order| send(&service.app, order))).await
}

/// No request finds room in the pool after the server has stopped.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_transactions_get_a_503_after_the_timeout_of_the_pool() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 2);
    let service = OrderService::with_pool(with_acquire_timeout(&pool, SECOND * 4)).await;
    let stop = async {
        until(|| service.runs.count() >= 2).await;
        sleep(SECOND / 4).await;
        proxy.cut();
    };
    let replies = timeout(SECOND * 15, join(burst(&service, 100, 1000), stop)).await;
    let (replies, ()) = replies.expect("everybody has an answer during the outage");
    // The first two handlers fail by themselves if the outage hits their statement.
    let rejected = replies.iter().filter(|reply| reply.status == 503).count();
    assert!(rejected >= 98, "{rejected}");
}

/// The old server stays silent, with the open connection and with a login of the pool.
#[tokio::test]
async fn waiting_transactions_run_once_after_a_silent_failover() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 2);
    let service = OrderService::with_pool(pool.clone()).await;
    refuse_logins_after(1, &pool, &proxy).await;
    proxy.set_new_connections(NewConnections::Silent);
    proxy.strand();
    let failover = async {
        sleep(SECOND * 3).await;
        proxy.set_new_connections(NewConnections::Accepted);
    };
    for reply in join(burst(&service, 10, 0), failover).await.0 {
        reply.assert_fresh(201);
    }
    assert_eq!((service.runs.count(), service.rows("tea").await), (10, 10));
}

#[tokio::test]
async fn a_waiting_transaction_keeps_a_connection_whose_replies_are_slow() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 1);
    let service = OrderService::with_pool(pool.clone()).await;
    refuse_logins_after(1, &pool, &proxy).await;
    let in_use = pool.acquire().await.unwrap();
    let slow_replies = async {
        proxy.delay_replies(Duration::from_millis(1200));
        drop(in_use);
        sleep(SECOND * 4).await;
        proxy.pass();
    };
    for reply in join(burst(&service, 3, 0), slow_replies).await.0 {
        reply.assert_fresh(201);
    }
}

/// Only the requests that get the empty place in the pool fail.
#[tokio::test]
async fn waiting_transactions_do_not_give_up_while_the_open_connections_work() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 3);
    let pool = with_acquire_timeout(&pool, SECOND * 10);
    let service = OrderService::with_pool(pool.clone()).await;
    refuse_logins_after(2, &pool, &proxy).await;
    let replies = burst(&service, 30, 100).await;
    let failed = replies.iter().filter(|reply| reply.status != 201).count();
    assert!(failed <= 2, "{failed} have failed");
    until(|| pool.num_idle() == 2).await;
}
