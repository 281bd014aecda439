//! A server that is distant, slow or full is not down, so a finished request never runs again.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use axum::{Extension, Router, extract::State, routing::post};
use futures_util::future::join_all;
use idempotent_runtime::{
    Caller, IdempotencyRuntime, RedisStore, Settings, idempotent,
    store::{Store as _, StoreErrorKind},
};
use idempotent_tests::{
    http::{
        Outcome::{Fresh, Replayed},
        Runs, keyed, send,
    },
    redis::{RedisSentinel, RedisServer},
    service::{Replica, Service, failing_open},
    wait::eventually,
};
use redis::aio::ConnectionManager;
use tokio::time::{Instant, sleep};

use super::{
    client::{NAMESPACE, proxied, store, store_at},
    fake_server::{Fake, bulk},
};

/// A replica with the default settings that has stored the record of the key `k`.
async fn with_record(store: RedisStore) -> Replica {
    let replica = Service::on([store]).replica_with(Settings::default());
    replica.send("/", "x").await.assert_fresh(201);
    replica.runtime.drain(Duration::from_mins(1)).await.unwrap();
    replica
}

#[tokio::test]
async fn a_distant_server_replays_after_its_connections_were_lost() {
    let server = RedisServer::start();
    let (proxy, url) = proxied(&server);
    let replica = with_record(store_at(&url).await).await;
    for latency in [40, 40, 40, 150, 600] {
        proxy.delay(Duration::from_millis(latency));
        server.cli(&["CLIENT", "KILL", "TYPE", "normal"]);
        assert_eq!(
            replica.send("/", "x").await.outcome(),
            Replayed(201),
            "{latency} ms"
        );
    }
    proxy.delay(Duration::from_millis(40));
    proxy.strand();
    replica.send("/", "x").await.assert_replayed(201);
}

#[tokio::test]
async fn a_server_replays_after_a_pause() {
    let server = RedisServer::start();
    let replica = with_record(store(&server).await).await;
    for millis in ["1000", "1800"] {
        server.cli(&["CLIENT", "PAUSE", millis, "ALL"]);
        replica.send("/", "x").await.assert_replayed(201);
    }
}

/// Returns the only connection that stays open.
fn set_and_close_connections(server: &RedisServer, setting: [&str; 2]) -> redis::Connection {
    let client = redis::Client::open(server.url()).unwrap();
    let mut admin = client.get_connection().unwrap();
    let mut commands = redis::pipe();
    commands.cmd("CONFIG").arg("SET").arg(&setting);
    commands.cmd("CLIENT").arg(&["KILL", "TYPE", "normal"]);
    commands.exec(&mut admin).unwrap();
    admin
}

#[tokio::test]
async fn a_master_is_not_down_because_its_sentinels_hang() {
    let sentinel = RedisSentinel::start();
    let store = RedisStore::connect_sentinel(sentinel.urls(), sentinel.name(), NAMESPACE).await;
    let replica = with_record(store.unwrap()).await;
    let master = sentinel.master();
    sentinel.sentinels().iter().for_each(RedisServer::freeze);
    master.cli(&["CLIENT", "PAUSE", "1300", "ALL"]);
    replica.send("/", "x").await.assert_replayed(201);
    sentinel.sentinels().iter().for_each(RedisServer::thaw);
}

#[tokio::test]
async fn a_connection_of_the_application_is_down_only_after_it_is_refused() {
    let server = RedisServer::start();
    let (proxy, url) = proxied(&server);
    let replica = with_record(store_with_manager(&url).await).await;
    proxy.strand();
    assert_eq!(replica.send("/", "x").await.status, 503);
    proxy.cut();
    // The manager reports the refusal after its own retries.
    eventually("the handler fails open", async || {
        replica.send("/", "x").await.outcome() == Fresh(201)
    })
    .await;
}

#[tokio::test]
async fn a_full_server_is_not_down_for_a_connection_of_the_application() {
    let server = RedisServer::start();
    let replica = with_record(store_with_manager(&server.url()).await).await;
    let _admin = set_and_close_connections(&server, ["maxclients", "1"]);
    // This is longer than the retries of the manager.
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(15) {
        assert_eq!(replica.send("/", "x").await.status, 503);
        sleep(Duration::from_millis(100)).await;
    }
}

async fn store_with_manager(url: &str) -> RedisStore {
    let manager = ConnectionManager::new(redis::Client::open(url).unwrap()).await;
    let store = RedisStore::from_connection(manager.unwrap(), NAMESPACE);
    store.await.unwrap()
}

/// The proxy accepts each connection and closes it, like a load balancer without a server.
#[tokio::test]
async fn closed_connections_are_an_outage_only_after_the_grace_period() {
    let mut server = RedisServer::start();
    let (_proxy, url) = proxied(&server);
    let replica = with_record(store_at(&url).await).await;
    server.kill();
    let start = Instant::now();
    replica.send("/", "x").await.assert_fresh(201);
    assert!(start.elapsed() >= Duration::from_secs(2));
}

#[tokio::test]
async fn a_flood_of_large_replays_repeats_no_request() {
    #[idempotent]
    async fn download(State(runs): State<Runs>) -> Vec<u8> {
        let _ = runs.add();
        vec![b'x'; 1 << 20]
    }

    let server = RedisServer::start();
    let runtime = IdempotencyRuntime::builder(Caller::shared()).settings(failing_open());
    let runtime = runtime.store(store(&server).await).build().unwrap();
    let runs = Runs::default();
    let app = Router::new()
        .route("/", post(download))
        .with_state(runs.clone())
        .layer(Extension(runtime.clone()));
    let request = async |n: usize| send(&app, keyed("/", &n.to_string(), "")).await.outcome();
    for n in 0..50 {
        assert_eq!(request(n).await, Fresh(200));
    }
    runtime.drain(Duration::from_mins(1)).await.unwrap();
    join_all((0..50).map(async |n| {
        for _ in 0..6 {
            let outcome = request(n).await;
            assert!(matches!(outcome, Replayed(200) | Fresh(503)), "{outcome:?}");
        }
    }))
    .await;
    assert_eq!(runs.count(), 50);
}

#[tokio::test]
async fn a_slow_sentinel_names_its_master() {
    let master = RedisServer::start();
    let address = format!(
        "*2\r\n{}{}",
        bulk("127.0.0.1"),
        bulk(&master.port().to_string())
    );
    let sentinel = Fake::start(move |command| {
        (command[0] == "SENTINEL").then(|| {
            thread::sleep(Duration::from_millis(700));
            address.clone()
        })
    });
    let store = RedisStore::connect_sentinel([sentinel.url()], "master", NAMESPACE).await;
    store.unwrap().probe().await.unwrap();
}

#[tokio::test]
async fn a_slow_cluster_node_is_busy() {
    let node = Fake::start(|command| {
        if command[0] == "HELLO" {
            thread::sleep(Duration::from_millis(1200));
        }
        None
    });
    let store = RedisStore::connect_cluster([node.url()], NAMESPACE).await;
    let error = store.unwrap().probe().await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Busy, "{error}");
}

#[tokio::test]
async fn a_sentinel_that_hangs_does_not_hide_a_full_one() {
    let hung = RedisServer::start();
    hung.freeze();
    let full = Fake::start(|_| Some("-ERR max number of clients reached\r\n".to_owned()));
    let store = RedisStore::connect_sentinel([hung.url(), full.url()], "master", NAMESPACE).await;
    let replica = Service::on([store.unwrap()]).replica_with(Settings::default());
    assert_eq!(replica.send("/", "x").await.status, 503);
    hung.thaw();
}

/// `INFO` takes longer than the grace period. If the probe connects, the claim succeeds.
#[tokio::test]
async fn a_server_that_answers_the_handshake_is_not_down() {
    for (info_millis, path, status) in [(60_000, "/", 503), (2100, "/closed", 201)] {
        let is_started = Arc::new(AtomicBool::new(false));
        let server = Fake::start({
            let is_started = Arc::clone(&is_started);
            move |command| match &*command[0] {
                _ if !is_started.load(Ordering::SeqCst) => Some(String::new()),
                "INFO" => {
                    thread::sleep(Duration::from_millis(info_millis));
                    None
                }
                "GETRANGE" => Some(bulk("")),
                _ => None,
            }
        });
        let store = store_at(&server.url()).await;
        let replica = Service::on([store]).replica_with(Settings::default());
        is_started.store(true, Ordering::SeqCst);
        assert_eq!(replica.send(path, "x").await.status, status);
    }
}

#[tokio::test]
async fn a_webhook_does_not_run_again_while_the_server_pauses_or_hangs() {
    #[idempotent(key = event_id, subject = "provider")]
    async fn webhook(State(runs): State<Runs>, event_id: String) -> String {
        format!("run {} of {event_id}", runs.add())
    }
    let server = RedisServer::start();
    let replica = Service::on([store(&server).await]).replica_with(Settings::default());
    let runs = Runs::default();
    let app = Router::new()
        .route("/", post(webhook))
        .with_state(runs.clone())
        .layer(Extension(replica.runtime));
    let deliver = || send(&app, keyed("/", "unused", "evt_1"));
    assert_eq!(deliver().await.status, 200);
    server.cli(&["CLIENT", "PAUSE", "250", "ALL"]);
    assert!(deliver().await.is_replay());
    server.freeze();
    assert_eq!(deliver().await.status, 503);
    server.thaw();
    assert_eq!(runs.count(), 1);
}
