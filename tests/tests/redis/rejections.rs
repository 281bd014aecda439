//! A server that answers is not down, even if it rejects commands. No handler fails open.

use std::{fs, io::Write as _, net::TcpStream, path::Path, sync::Arc, time::Duration};

use futures_util::future::join_all;
use idempotent_runtime::{
    RedisStore, Settings,
    store::{LockedStore, RedisCache, RedisLock, Store},
};
use idempotent_tests::{
    http::{
        Outcome::{self, Fresh, Replayed},
        until,
    },
    log::Log,
    payments::Payments,
    redis::{RedisCluster, RedisSentinel, RedisServer},
    service::{Replica, Run, Service},
    store::key,
    wait::eventually,
};
use redis::aio::ConnectionManager;
use tokio::time::Instant;

use super::client::{NAMESPACE, proxied, store, store_at};

/// What the retry of a finished request gets.
#[derive(Clone, Copy)]
enum Retry {
    Replay,
    ReplayOrRejection,
}

/// The store itself, and a `LockedStore` on its connection.
fn both(store: RedisStore) -> [Arc<dyn Store>; 2] {
    let cache = RedisCache::new(store.clone());
    [Arc::new(store), Arc::new(LockedStore::new(cache))]
}

fn replica(store: impl Store) -> Replica {
    Service::on([store]).replica_with(Settings::default().lease(Duration::from_mins(5)))
}

async fn outcome(replica: &Replica, key: &str) -> Outcome {
    replica.spawn_with("/", key, "x").await.unwrap().outcome()
}

async fn assert_new_key_is_rejected(replica: &Replica) {
    assert_eq!(outcome(replica, "new").await, Fresh(503));
}

async fn finish(replica: &Replica, key: &str) {
    assert_eq!(outcome(replica, key).await, Fresh(201));
    let is_stored = async || replica.runtime.health().await.pending_writes == 0;
    eventually("the record is stored", is_stored).await;
}

/// One request has finished before the `change`, and one is running. Then processes that have
/// connected before and after the change get retries and new keys.
async fn no_handler_runs(
    connect: impl AsyncFn() -> RedisStore,
    change: impl AsyncFnOnce(),
    retry: Retry,
) {
    let stores = both(connect().await);
    for store in stores.clone() {
        let service = Service::on([store]);
        let owner = service.replica_with(Settings::default().lease(Duration::from_mins(5)));
        finish(&owner, "finished").await;
        let owner = owner.next_run(Run::new().delay_ms(600_000));
        drop(owner.spawn_with("/", "running", "x"));
        until(|| service.runs.count() == 2).await;
    }
    change().await;
    let stores = stores.into_iter().chain(both(connect().await));
    join_all(stores.map(async |store| {
        let settings = Settings::default().wait(Duration::from_millis(50));
        let replica = Service::on([store]).replica_with(settings);
        for _ in 0..2 {
            // The new key can get a 409, because two `LockedStore`s compete for its lock.
            let keys = ["finished", "running", "new"];
            let outcomes = join_all(keys.map(|key| outcome(&replica, key))).await;
            assert!(
                matches!(
                    *outcomes,
                    [
                        Replayed(201) | Fresh(503),
                        Fresh(409 | 503),
                        Fresh(409 | 503)
                    ]
                ),
                "{outcomes:?}"
            );
        }
        if let Retry::Replay = retry {
            assert!(!replica.runtime.health().await.is_guarded());
            let is_replayed = async || outcome(&replica, "finished").await == Replayed(201);
            eventually("the record is replayed", is_replayed).await;
        }
        assert_eq!(replica.guarded(), [false; 0]);
    }))
    .await;
}

/// The same for a single server that gets one command.
async fn no_handler_runs_after(server: &RedisServer, command: &[&str], retry: Retry) {
    let change = async || assert_eq!(server.cli(command), "OK");
    no_handler_runs(async || store(server).await, change, retry).await;
}

async fn until_info_has(server: &RedisServer, field: &str) {
    eventually(field, async || server.cli(&["INFO"]).contains(field)).await;
}

/// A master and its replica.
async fn pair() -> [RedisServer; 2] {
    let master = RedisServer::with(&["repl-diskless-sync-delay 0"]);
    let replica = RedisServer::with(&[&format!("replicaof 127.0.0.1 {}", master.port())]);
    until_info_has(&master, "state=online").await;
    until_info_has(&replica, "master_link_status:up").await;
    [master, replica]
}

async fn fail_over(master: &RedisServer) {
    assert_eq!(master.cli(&["FAILOVER"]), "OK");
    until_info_has(master, "master_link_status:up").await;
}

/// Makes the server a replica that has no connection to its master.
const DEMOTE: [&str; 3] = ["REPLICAOF", "127.0.0.1", "1"];
const REQUIRE_A_REPLICA: [&str; 4] = ["CONFIG", "SET", "min-replicas-to-write", "1"];

/// Sends a command, and does not wait for its reply.
fn begin(server: &RedisServer, command: &str) {
    let mut stream = TcpStream::connect(server.address()).unwrap();
    writeln!(stream, "{command}").unwrap();
}

#[tokio::test]
async fn the_old_master_replays_after_a_failover() {
    let [old, _new] = pair().await;
    let change = async || fail_over(&old).await;
    no_handler_runs(async || store(&old).await, change, Retry::Replay).await;
}

#[tokio::test]
async fn a_replica_without_its_master_replays() {
    no_handler_runs_after(&RedisServer::start(), &DEMOTE, Retry::Replay).await;
}

#[tokio::test]
async fn a_replica_that_hides_its_role_replays() {
    let server = RedisServer::with(&["rename-command INFO hidden"]);
    no_handler_runs_after(&server, &DEMOTE, Retry::Replay).await;
}

#[tokio::test]
async fn a_replica_replays_over_a_connection_of_the_application() {
    let server = RedisServer::start();
    let connect = async || {
        let manager = ConnectionManager::new(redis::Client::open(server.url()).unwrap()).await;
        let store = RedisStore::from_connection(manager.unwrap(), NAMESPACE);
        store.await.unwrap()
    };
    no_handler_runs(connect, async || drop(server.cli(&DEMOTE)), Retry::Replay).await;
}

#[tokio::test]
async fn a_replica_that_serves_no_stale_data_is_not_down() {
    let server = RedisServer::with(&["replica-serve-stale-data no"]);
    no_handler_runs_after(&server, &DEMOTE, Retry::ReplayOrRejection).await;
}

#[tokio::test]
async fn a_replica_that_the_sentinels_name_is_not_down() {
    let sentinel = RedisSentinel::start();
    let connect = async || {
        let store = RedisStore::connect_sentinel(sentinel.urls(), sentinel.name(), NAMESPACE);
        store.await.unwrap()
    };
    let change = async || {
        // Without a candidate, the sentinels keep naming the old master.
        for server in sentinel.servers() {
            server.cli(&["CONFIG", "SET", "replica-priority", "0"]);
            server.cli(&DEMOTE);
        }
    };
    no_handler_runs(connect, change, Retry::ReplayOrRejection).await;
}

#[tokio::test]
async fn a_master_with_too_few_replicas_replays() {
    no_handler_runs_after(&RedisServer::start(), &REQUIRE_A_REPLICA, Retry::Replay).await;
}

#[tokio::test]
async fn a_full_server_replays() {
    let fill = ["CONFIG", "SET", "maxmemory", "1"];
    no_handler_runs_after(&RedisServer::start(), &fill, Retry::Replay).await;
}

#[tokio::test]
async fn a_server_that_cannot_save_replays() {
    let server = RedisServer::with(&["save 3600 1000000"]);
    let change = async || {
        let dir = server.cli(&["CONFIG", "GET", "dir"]);
        fs::create_dir(Path::new(dir.lines().last().unwrap()).join("dump.rdb")).unwrap();
        server.cli(&["BGSAVE"]);
        until_info_has(&server, "rdb_last_bgsave_status:err").await;
    };
    no_handler_runs(async || store(&server).await, change, Retry::Replay).await;
}

#[tokio::test]
async fn a_server_that_loads_its_data_is_not_down() {
    let server = RedisServer::with(&[
        "enable-debug-command yes",
        "key-load-delay 2000",
        "loading-process-events-interval-bytes 1024",
    ]);
    let change = async || {
        server.cli(&["DEBUG", "POPULATE", "50000"]);
        begin(&server, "DEBUG RELOAD");
        until_info_has(&server, "\nloading:1").await;
    };
    let connect = async || store(&server).await;
    no_handler_runs(connect, change, Retry::ReplayOrRejection).await;
}

#[tokio::test]
async fn a_server_that_runs_a_long_script_is_not_down() {
    let server = RedisServer::with(&["busy-reply-threshold 10"]);
    let change = async || {
        begin(&server, "EVAL 'while true do end' 0");
        let is_busy = async || server.cli(&["PING"]).contains("BUSY");
        eventually("the script runs", is_busy).await;
    };
    let connect = async || store(&server).await;
    no_handler_runs(connect, change, Retry::ReplayOrRejection).await;
}

/// The pause is much longer than the grace period.
#[tokio::test]
async fn a_paused_server_is_not_down() {
    join_all(["ALL", "WRITE"].map(async |mode| {
        let pause = ["CLIENT", "PAUSE", "600000", mode];
        let server = RedisServer::start();
        no_handler_runs_after(&server, &pause, Retry::ReplayOrRejection).await;
    }))
    .await;
}

#[tokio::test]
async fn a_cluster_is_down_only_if_no_node_answers() {
    let mut cluster = RedisCluster::with(&[RedisCluster::SHORT_NODE_TIMEOUT]);
    let urls = cluster.urls();
    let connect = async || RedisStore::connect_cluster(&urls, NAMESPACE).await.unwrap();
    let replica = replica(connect().await);
    let change = async || {
        cluster.nodes_mut()[0].kill();
        for node in &cluster.nodes()[1..] {
            let has_failed = async || node.cli(&["CLUSTER", "INFO"]).contains("state:fail");
            eventually("the cluster rejects commands", has_failed).await;
        }
    };
    no_handler_runs(connect, change, Retry::ReplayOrRejection).await;
    drop(cluster);
    let fails_open = async || outcome(&replica, "new").await == Fresh(201);
    eventually("the handler fails open", fails_open).await;
}

#[tokio::test]
async fn an_outage_ends_when_the_server_returns_as_a_replica() {
    let server = RedisServer::start();
    let (proxy, url) = proxied(&server);
    for replica in both(store_at(&url).await).map(replica) {
        server.cli(&["REPLICAOF", "NO", "ONE"]);
        replica.send("/closed", "x").await.assert_fresh(201);
        finish(&replica, "finished").await;
        proxy.cut();
        assert_eq!(outcome(&replica, "unguarded").await, Fresh(201));
        server.cli(&DEMOTE);
        proxy.pass();
        let is_replayed = async || replica.send("/closed", "x").await.is_replay();
        eventually("the store is used again", is_replayed).await;
        assert_eq!(outcome(&replica, "finished").await, Replayed(201));
        assert_new_key_is_rejected(&replica).await;
    }
}

#[tokio::test]
async fn the_store_finds_the_new_master_when_the_address_leads_to_it() {
    for is_isolated in [false, true] {
        let [old, new] = pair().await;
        let (proxy, url) = proxied(&old);
        let [one, _] = both(store_at(&url).await);
        let [_, two] = both(store_at(&url).await);
        let replicas = [one, two].map(replica);
        if is_isolated {
            new.cli(&["REPLICAOF", "NO", "ONE"]);
            until_info_has(&old, "connected_slaves:0").await;
            old.cli(&REQUIRE_A_REPLICA);
        } else {
            fail_over(&old).await;
        }
        let start = Instant::now();
        for replica in replicas.iter().cycle().take(40) {
            assert_new_key_is_rejected(replica).await;
        }
        let connections = proxy.connections() as u128;
        assert!(
            connections < 10 + start.elapsed().as_millis() / 100,
            "{connections}"
        );

        proxy.redirect(new.address().parse().unwrap());
        for replica in &replicas {
            let runs = async || outcome(replica, "new").await == Fresh(201);
            eventually("the new master is used", runs).await;
            assert_eq!(replica.guarded(), [true]);
        }
    }
}

/// The write of a claim would go to the new master, and would replace the record there.
#[tokio::test]
async fn a_key_is_not_free_because_a_stale_replica_lacks_it() {
    let [old, new, locks] = [(); 3].map(|()| RedisServer::start());
    let (proxy, url) = proxied(&old);
    let connect = async |url: &str| {
        let lock = RedisLock::new(store(&locks).await);
        replica(LockedStore::new(RedisCache::new(store_at(url).await)).lock(lock))
    };
    let (stale, current) = (connect(&url).await, connect(&new.url()).await);
    let reader = store(&old).await;
    old.cli(&DEMOTE);
    finish(&current, "finished").await;
    proxy.redirect(new.address().parse().unwrap());
    assert_eq!(outcome(&stale, "finished").await, Replayed(201));
    let error = reader.get(&key(1)).await.unwrap_err().to_string();
    assert!(error.contains("read only replica"), "{error}");
}

#[tokio::test]
async fn a_workflow_waits_until_the_server_is_a_master_again() {
    let server = RedisServer::start();
    let payments = Payments::on(store(&server).await);
    payments.pay("finished").await.assert_fresh(200);
    let open = payments.leave_open("open").await;
    server.cli(&DEMOTE);
    payments.pay("finished").await.assert_replayed(200);
    for key in ["open", "new"] {
        assert_eq!(payments.pay(key).await.status, 503, "{key}");
    }
    assert_eq!(payments.listed().await, [open]);
    assert_eq!(payments.calls(), 2);
    server.cli(&["REPLICAOF", "NO", "ONE"]);
    payments.pay("open").await.assert_fresh(200);
}

/// Its claims would never reach the master.
#[tokio::test]
async fn a_replica_that_accepts_writes_is_not_used() {
    let (log, _guard) = Log::begin();
    let server = RedisServer::start();
    let replica = replica(store(&server).await);
    server.cli(&DEMOTE);
    server.cli(&["CONFIG", "SET", "replica-read-only", "no"]);
    server.cli(&["CLIENT", "KILL", "TYPE", "normal"]);
    assert_new_key_is_rejected(&replica).await;
    assert_ne!(log.with("replica-read-only"), [""; 0]);
}
