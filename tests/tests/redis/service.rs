//! A service whose Redis server fails.

use std::time::Duration;

use idempotent_tests::{
    http::until,
    redis::RedisServer,
    service::{Replica, Run, Service},
    wait::eventually,
};
use tokio::time::Instant;

use super::client::{proxied, store, store_at};

async fn until_guarded(replica: &Replica) {
    let health = async || replica.runtime.health().await.is_guarded();
    eventually("the store is used again", health).await;
}

/// Connections are refused in the first case. In the second one nothing arrives any more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outage_delays_only_the_first_request() {
    for is_silent in [false, true] {
        let server = RedisServer::start();
        let (proxy, url) = proxied(&server);
        let service = Service::on([store_at(&url).await, store(&server).await]);
        let replicas = [service.replica(), service.replica()];
        if is_silent {
            proxy.stall();
        } else {
            proxy.cut();
        }
        let mut times = Vec::new();
        for n in 0..50 {
            let start = Instant::now();
            let reply = replicas[0]
                .spawn_with("/", &n.to_string(), "x")
                .await
                .unwrap();
            reply.assert_fresh(201);
            times.push(start.elapsed());
        }
        // The timeout of a claim is 1 s, and the grace period 2 s. On a busy machine both can
        // double.
        assert!(times[0] < Duration::from_secs(7), "{times:?}");
        times.sort_unstable();
        assert!(times[40] < Duration::from_millis(50), "{times:?}");
        assert!(!replicas[0].runtime.health().await.is_guarded());

        proxy.pass();
        until_guarded(&replicas[0]).await;
        replicas[0]
            .runtime
            .drain(Duration::from_secs(10))
            .await
            .unwrap();
        let retry = replicas[1].spawn_with("/", "7", "x").await.unwrap();
        retry.assert_replayed(201);
        assert_eq!(service.runs.count(), 50);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_response_is_stored_after_the_server_has_lost_its_data() {
    let mut server = RedisServer::start();
    let service = Service::on([store(&server).await]);
    let replica = service.replica().next_run(Run::new().delay_ms(300));
    let first = replica.spawn("/", "x");
    until(|| service.runs.count() == 1).await;
    server.kill();
    let first = first.await.unwrap();
    first.assert_fresh(201);
    server.restart_empty();
    replica
        .runtime
        .drain(Duration::from_secs(10))
        .await
        .unwrap();
    let retry = service.replica().send("/", "x").await;
    retry.assert_replayed(201);
    assert_eq!(retry.body, first.body);
}
