//! Transactions that wait for a full pool while no new connection can be opened.

use std::{sync::Arc, time::Duration};

use futures_util::{
    FutureExt as _,
    future::{join, join_all, join3},
};
use idempotent_tests::{
    http::{Reply, send, until},
    postgres::{PostgresDatabase, proxied},
    proxy::{NewConnections, Proxy},
};
use sqlx::{PgPool, postgres::PgPoolOptions};
use tokio::{
    sync::RwLock,
    time::{Instant, sleep, timeout},
};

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
async fn waiting_transactions_get_a_503_when_the_server_stops_under_load() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 2);
    let service = OrderService::with_pool(pool.clone()).await;

    // While the requests arrive, a connection counts as idle although it is reserved for a query.
    let in_use = join(pool.acquire(), pool.acquire()).await;
    let mut query = Box::pin(pool.acquire());
    assert!(query.as_mut().now_or_never().is_none());
    drop(in_use);
    until(|| pool.num_idle() == 2).await;

    let stop = async {
        sleep(SECOND / 4).await;
        drop(query);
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

/// The ping and the `BEGIN` together take longer than the two seconds after which a login is tried.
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

#[tokio::test]
async fn a_transaction_whose_turn_has_come_does_not_give_up_with_the_others() {
    succeeds_while_others_give_up(SECOND / 10).await;
}

#[tokio::test]
async fn a_transaction_that_took_an_idle_connection_does_not_give_up_with_the_others() {
    succeeds_while_others_give_up(SECOND * 3 / 2).await;
}

/// The only connection is in use for 1.25 s. The last request arrives after `delay`, and a hook of
/// the pool holds it up until the others have failed.
async fn succeeds_while_others_give_up(delay: Duration) {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 2);
    let gate = Arc::new(RwLock::new(()));
    let hook_gate = Arc::clone(&gate);
    let pool = PgPoolOptions::new()
        .max_connections(2)
        .test_before_acquire(false)
        .before_acquire(move |_, _| {
            let gate = Arc::clone(&hook_gate);
            Box::pin(async move {
                drop(gate.read().await);
                Ok(true)
            })
        })
        .connect_lazy_with(pool.connect_options().as_ref().clone());
    let service = OrderService::with_pool(pool.clone()).await;
    refuse_logins_after(1, &pool, &proxy).await;
    let in_use = pool.acquire().await.unwrap();
    let closed_gate = gate.write().await;

    // These two get the empty place in the pool, one after the other.
    let without_connection = async {
        for reply in burst(&service, 2, 0).await {
            reply.assert_fresh(503);
        }
        sleep(SECOND / 10).await;
        drop(closed_gate);
    };
    let with_connection = async {
        sleep(delay).await;
        service.order("last", "tea", "succeed").await
    };
    let query = async {
        sleep(Duration::from_millis(1250)).await;
        drop(in_use);
    };
    let ((), reply, ()) = join3(without_connection, with_connection, query).await;
    reply.assert_fresh(201);
}

/// Only the requests that get the empty place in the pool fail, and each keeps it for two seconds.
#[tokio::test]
async fn waiting_transactions_do_not_give_up_while_the_open_connections_work() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 3);
    let service = OrderService::with_pool(pool.clone()).await;
    refuse_logins_after(2, &pool, &proxy).await;
    let began = Instant::now();
    let replies = burst(&service, 30, 300).await;
    let failed = replies.iter().filter(|reply| reply.status != 201).count();
    let allowed = 2 + began.elapsed().as_secs() / 2;
    assert!(failed as u64 <= allowed, "{failed} have failed");
    until(|| pool.num_idle() == 2).await;
}
