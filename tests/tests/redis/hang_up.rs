//! Clients that disconnect do not make the server send a large record again and again.

use std::{slice, time::Duration};

use axum::{Extension, Router, routing::post};
use futures_util::future::join_all;
use idempotent_runtime::{Caller, IdempotencyRuntime, RedisStore, idempotent};
use idempotent_tests::{
    http::{hang_up, keyed, send},
    redis::{RedisCluster, RedisServer},
    service::failing_open,
};
use tokio::{join, time::sleep};

use super::client::{NAMESPACE, statistic, store};

const RECORD_BYTES: usize = 256 << 10;
const RETRIES: usize = 20;
const MINUTE: Duration = Duration::from_mins(1);

#[idempotent]
async fn report() -> Vec<u8> {
    vec![b'x'; RECORD_BYTES]
}

/// How many copies of the record the servers have sent so far.
fn copies_sent(servers: &[RedisServer]) -> usize {
    let bytes = servers
        .iter()
        .map(|server| statistic(server, "total_net_output_bytes"));
    bytes.sum::<usize>() / RECORD_BYTES
}

/// The servers are frozen while the retries arrive, which stands for a slow link.
async fn a_disconnect_costs_one_more_copy(store: RedisStore, servers: &[RedisServer]) {
    let runtime = IdempotencyRuntime::builder(Caller::shared())
        .settings(failing_open().store_timeout(MINUTE).lease(10 * MINUTE))
        .store(store)
        .build()
        .unwrap();
    let app = Router::new()
        .route("/", post(report))
        .layer(Extension(runtime.clone()));
    send(&app, keyed("/", "k", "")).await.assert_fresh(200);
    runtime.drain(MINUTE).await.unwrap();

    servers.iter().for_each(RedisServer::freeze);
    let staying = join_all((0..RETRIES).map(|_| send(&app, keyed("/", "k", ""))));
    let thaw = async {
        sleep(Duration::from_millis(10)).await;
        servers.iter().for_each(RedisServer::thaw);
    };
    let (replies, ()) = join!(staying, thaw);
    assert!(replies.iter().all(|reply| reply.body.len() == RECORD_BYTES));
    assert_eq!(copies_sent(servers), 1);

    servers.iter().for_each(RedisServer::freeze);
    for _ in 0..RETRIES {
        hang_up(&app, keyed("/", "k", ""), Duration::from_millis(5)).await;
    }
    servers.iter().for_each(RedisServer::thaw);
    runtime.drain(MINUTE).await.unwrap();
    let copies = copies_sent(servers) - 1;
    assert!(copies <= 2, "{copies}");
    send(&app, keyed("/", "k", "")).await.assert_replayed(200);
}

#[tokio::test]
async fn on_one_server_clients_that_disconnect_cost_one_more_copy_of_a_record() {
    let server = RedisServer::start();
    a_disconnect_costs_one_more_copy(store(&server).await, slice::from_ref(&server)).await;
}

#[tokio::test]
async fn in_a_cluster_clients_that_disconnect_cost_one_more_copy_of_a_record() {
    let cluster = RedisCluster::start();
    let store = RedisStore::connect_cluster(cluster.urls(), NAMESPACE).await;
    a_disconnect_costs_one_more_copy(store.unwrap(), cluster.nodes()).await;
}
