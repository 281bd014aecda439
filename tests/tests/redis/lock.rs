//! The lock in Redis.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
        mpsc,
    },
    thread,
    time::Duration,
};

use futures_util::FutureExt as _;
use idempotent_runtime::{
    RedisStore,
    lock::{DistributedLock, LockGuard},
    store::{
        LockedStore, RedisCache, RedisLock, StoreError, StoreErrorKind, Token,
        unstable::claim_rules::ClaimOutcome,
    },
};
use idempotent_tests::{
    http::until,
    log::Log,
    process::{Process, arguments, is_listening},
    proxy::{NewConnections, Then},
    redis::RedisServer,
    store::{Commands as _, HOUR, claim, key, record},
    wait::eventually,
};
use tokio::{
    task::{JoinSet, spawn_blocking},
    time::{Instant, pause, sleep, timeout},
};

use super::client::proxied;

const TTL: Duration = Duration::from_secs(30);
const STORED: &str = "tests:lock:the key";

fn millis(n: u64) -> Duration {
    Duration::from_millis(n)
}

async fn connect(url: &str) -> RedisLock {
    RedisLock::connect(url, "tests").await.unwrap()
}

type Acquired = Result<Option<Box<dyn LockGuard>>, StoreError>;

async fn attempt(lock: &RedisLock, ttl: Duration, wait: Duration) -> Acquired {
    lock.try_acquire("the key", ttl, wait).await
}

async fn acquire(lock: &RedisLock, ttl: Duration) -> Option<Box<dyn LockGuard>> {
    let acquired = attempt(lock, ttl, Duration::ZERO).await;
    acquired.unwrap()
}

/// How many milliseconds the lock is still held: -2 if it is free, -1 if it never expires.
fn left(server: &RedisServer) -> i64 {
    server.cli(&["PTTL", STORED]).parse().unwrap()
}

async fn until_free(server: &RedisServer, within: Duration) {
    let start = Instant::now();
    while left(server) != -2 {
        assert!(start.elapsed() < within, "{} ms are left", left(server));
        sleep(millis(5)).await;
    }
}

#[tokio::test]
async fn a_lock_has_one_owner_until_it_is_released_or_dropped() {
    let server = RedisServer::start();
    let (one, two) = (connect(&server.url()).await, connect(&server.url()).await);
    let guard = acquire(&one, TTL).await.unwrap();
    assert!((29_000..=30_000).contains(&left(&server)));
    for lock in [&one, &two] {
        assert!(acquire(lock, TTL).await.is_none());
    }
    let elsewhere = two.try_acquire("another key", TTL, Duration::ZERO).await;
    assert!(elsewhere.unwrap().is_some());
    assert!(guard.release().await.unwrap());
    assert_eq!(left(&server), -2);

    drop(acquire(&two, TTL).await.unwrap());
    until_free(&server, millis(1000)).await;
    // Nobody waits for the end of this release.
    let release = acquire(&one, TTL).await.unwrap().release();
    assert!(release.now_or_never().is_none());
    until_free(&server, millis(1000)).await;
    // In a thread outside of Tokio.
    let guard = acquire(&one, TTL).await;
    let thread = thread::spawn(move || drop(guard));
    thread.join().unwrap();
    until_free(&server, millis(1000)).await;
}

#[tokio::test]
async fn a_waiting_owner_gets_the_lock_at_once_or_gives_up_in_time() {
    let server = RedisServer::start();
    let (one, two) = (connect(&server.url()).await, connect(&server.url()).await);
    let guard = acquire(&one, TTL).await;
    let start = Instant::now();
    let rejected = attempt(&two, TTL, millis(700)).await;
    assert!(rejected.unwrap().is_none());
    let waited = start.elapsed();
    assert!((millis(700)..millis(5000)).contains(&waited), "{waited:?}");

    let waiting = tokio::spawn(async move { attempt(&two, TTL, millis(5000)).await });
    sleep(millis(600)).await;
    // From now on, no backoff ends. A paused clock stands still while a blocking task runs.
    pause();
    let (_keep_clock_still, end) = mpsc::channel::<()>();
    spawn_blocking(move || end.recv_timeout(TTL));
    // The owner may be in the middle of an attempt, which gets this time to end.
    spawn_blocking(|| thread::sleep(millis(500))).await.unwrap();

    let released_at = Instant::now();
    drop(guard);
    let acquired = waiting.await.unwrap();
    assert!(acquired.unwrap().is_some());
    assert_eq!(Instant::now(), released_at, "the release woke nobody");
}

#[tokio::test]
async fn the_first_owner_cannot_renew_or_release_a_lock_that_it_has_lost() {
    let (log, _logging) = Log::begin();
    let server = RedisServer::start();
    let (one, two) = (connect(&server.url()).await, connect(&server.url()).await);
    for dropped in [false, true] {
        let late = acquire(&one, millis(100)).await.unwrap();
        let next = attempt(&two, TTL, millis(2000)).await;
        let next = next.unwrap().unwrap();
        if dropped {
            drop(late);
        } else {
            assert!(!late.renew(TTL).await.unwrap());
            assert!(!late.release().await.unwrap());
        }
        sleep(millis(100)).await;
        assert!(left(&server) > 20_000);
        assert!(next.release().await.unwrap());
    }
    let lines = log.with("a lock was lost");
    assert_eq!(lines.len(), 2, "{lines:?}");
    assert!(lines[0].contains("longer `ttl`"), "{}", lines[0]);
}

#[tokio::test]
async fn a_lock_is_held_while_it_is_renewed() {
    let server = RedisServer::start();
    let lock = connect(&server.url()).await;
    let guard = acquire(&lock, millis(400)).await.unwrap();
    for _ in 0..4 {
        sleep(millis(200)).await;
        assert!(guard.renew(millis(400)).await.unwrap());
    }
    sleep(millis(450)).await;
    assert!(!guard.renew(TTL).await.unwrap());
    drop(guard);
    until_free(&server, millis(1000)).await;
    for ttl in [Duration::ZERO, Duration::from_nanos(1), Duration::MAX] {
        let guard = acquire(&lock, ttl).await;
        assert_ne!(left(&server), -1, "{ttl:?}");
        drop(guard);
        until_free(&server, millis(1000)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_has_one_owner_although_tasks_give_up() {
    let server = RedisServer::start();
    let mut locks = Vec::new();
    for _ in 0..3 {
        locks.push(connect(&server.url()).await);
    }
    let owners: Arc<[AtomicUsize; 3]> = Arc::default();
    let mut tasks = JoinSet::new();
    for task in 0..24_usize {
        let (lock, owners) = (locks[task % 3].clone(), Arc::clone(&owners));
        tasks.spawn(async move {
            let mut acquired = 0;
            for round in 0..60 {
                let key = (task + round) % 3;
                let wait = millis([0, 20, 10_000][(task * 7 + round) % 3]);
                let work = async {
                    let guard = lock.try_acquire(["a", "b", "c"][key], TTL, wait).await;
                    let Some(guard) = guard.unwrap() else {
                        return 0;
                    };
                    assert_eq!(owners[key].fetch_add(1, Ordering::SeqCst), 0, "two owners");
                    owners[key].fetch_sub(1, Ordering::SeqCst);
                    if round % 2 == 0 {
                        assert!(guard.release().await.unwrap());
                    }
                    1
                };
                if (task * 5 + round) % 3 == 0 {
                    let limit = Duration::from_micros(((task * 37 + round * 91) % 2000) as u64);
                    acquired += timeout(limit, work).await.unwrap_or(0);
                } else {
                    acquired += work.await;
                }
            }
            acquired
        });
    }
    let acquired = timeout(Duration::from_mins(1), tasks.join_all()).await;
    let acquired: usize = acquired.unwrap().into_iter().sum();
    assert!(acquired > 300, "{acquired}");
    let start = Instant::now();
    while server.cli(&["DBSIZE"]) != "0" {
        assert!(
            start.elapsed() < millis(3000),
            "{}",
            server.cli(&["KEYS", "*"])
        );
        sleep(millis(20)).await;
    }
}

#[tokio::test]
async fn an_outage_is_an_error_and_not_a_busy_lock() {
    let mut server = RedisServer::start();
    let lock = connect(&server.url()).await;
    drop(acquire(&lock, TTL).await);
    server.kill();
    let start = Instant::now();
    let error = attempt(&lock, TTL, millis(5000)).await.err();
    let error = error.unwrap();
    assert_eq!(error.kind(), StoreErrorKind::Unavailable);
    assert!(start.elapsed() < millis(500), "{:?}", start.elapsed());
    server.restart();
    assert!(acquire(&lock, TTL).await.is_some());

    server.freeze();
    let start = Instant::now();
    let frozen = attempt(&lock, TTL, millis(5000)).await;
    assert!(frozen.is_err());
    assert!(start.elapsed() < millis(3000), "{:?}", start.elapsed());
    server.thaw();
    until_free(&server, millis(3000)).await;
    assert!(acquire(&lock, TTL).await.is_some());
}

#[tokio::test]
async fn a_lost_answer_leaves_no_lock_behind() {
    for then in [Then::Close, Then::Hang] {
        let server = RedisServer::start();
        let (proxy, url) = proxied(&server);
        let lock = connect(&url).await;
        proxy.lose_reply_to(b"\r\nSET\r\n", then);
        let guard = attempt(&lock, TTL, Duration::ZERO).await;
        let guard = guard.unwrap().unwrap();
        assert!(acquire(&lock, TTL).await.is_none());
        // Nothing arrives on the old connection any more.
        proxy.strand();
        assert!(guard.release().await.unwrap());
        assert_eq!(left(&server), -2);
    }
    let server = RedisServer::start();
    let (proxy, url) = proxied(&server);
    let lock = connect(&url).await;
    proxy.delay(millis(20));
    for limit in 0..60 {
        drop(timeout(millis(limit), attempt(&lock, TTL, Duration::ZERO)).await);
    }
    until_free(&server, millis(1000)).await;
}

/// The `ttl` with which the lock was acquired has expired when Redis is back.
#[tokio::test]
async fn a_renewed_lock_is_released_after_an_outage() {
    let server = RedisServer::start();
    let (proxy, url) = proxied(&server);
    let guard = acquire(&connect(&url).await, millis(1000)).await.unwrap();
    assert!(guard.renew(HOUR).await.unwrap());
    proxy.cut();
    drop(guard);
    sleep(millis(1500)).await;
    proxy.pass();
    until_free(&server, TTL).await;
}

#[tokio::test]
async fn a_release_is_not_repeated_after_the_lock_has_expired() {
    let server = RedisServer::start();
    let (proxy, url) = proxied(&server);
    let guard = acquire(&connect(&url).await, HOUR).await.unwrap();
    assert!(guard.renew(millis(500)).await.unwrap());
    proxy.cut();
    drop(guard);
    sleep(millis(1000)).await;
    let connections = proxy.connections();
    proxy.pass();
    sleep(millis(1000)).await;
    assert_eq!(proxy.connections(), connections);
}

/// The first release has worked, but its reply was lost.
#[tokio::test]
async fn a_repeated_release_leaves_the_next_owner_alone_and_reports_no_loss() {
    let (log, _logging) = Log::begin();
    let server = RedisServer::start();
    let (proxy, url) = proxied(&server);
    let (one, two) = (connect(&url).await, connect(&server.url()).await);
    // Redis learns the script.
    acquire(&one, TTL).await.unwrap().release().await.unwrap();
    let guard = acquire(&one, TTL).await.unwrap();
    proxy.set_new_connections(NewConnections::Refused);
    proxy.lose_replies(1, Then::Close);
    guard.release().await.unwrap_err();
    let next = acquire(&two, TTL).await.unwrap();

    let scripts = || server.cli(&["INFO", "commandstats"]).contains("evalsha:");
    server.cli(&["CONFIG", "RESETSTAT"]);
    sleep(millis(100)).await;
    proxy.set_new_connections(NewConnections::Accepted);
    until(scripts).await;
    sleep(millis(100)).await;
    assert!(next.release().await.unwrap());
    assert_eq!(log.with("a lock was lost"), [""; 0]);
}

#[tokio::test]
async fn a_flood_of_failed_acquisitions_opens_few_connections_and_keeps_no_lock_busy() {
    let server = RedisServer::start();
    let (proxy, url) = proxied(&server);
    let lock = connect(&url).await;
    let mut guards = Vec::new();
    for n in 0..200 {
        let acquired = lock.try_acquire(&n.to_string(), HOUR, Duration::ZERO).await;
        guards.push(acquired.unwrap().unwrap());
    }
    proxy.cut();
    for _ in 0..2000 {
        assert!(attempt(&lock, HOUR, Duration::ZERO).await.is_err());
    }
    drop(guards);
    // This waits behind the first release of each guard.
    sleep(millis(100)).await;
    assert!(attempt(&lock, HOUR, Duration::ZERO).await.is_err());

    proxy.set_new_connections(NewConnections::Closed);
    proxy.pass();
    let (start, before) = (Instant::now(), proxy.connections());
    sleep(millis(1000)).await;
    let opened = (proxy.connections() - before) as u128;
    assert!(opened < start.elapsed().as_millis() / 20, "{opened}");

    server.cli(&["CONFIG", "RESETSTAT"]);
    proxy.set_new_connections(NewConnections::Accepted);
    until(|| server.cli(&["DBSIZE"]) == "0").await;
    sleep(millis(1000)).await;
    let statistics = server.cli(&["INFO", "commandstats"]);
    let (_, calls) = statistics.split_once("evalsha:calls=").unwrap();
    let releases: usize = calls.split(',').next().unwrap().parse().unwrap();
    assert!(releases <= 200 + 300, "{releases}");
}

#[tokio::test]
#[ignore = "another test runs it in a process of its own"]
async fn hold_a_lock_until_the_process_is_killed() {
    let url: String = arguments();
    let _guard = acquire(&connect(&url).await, millis(1500)).await.unwrap();
    // Nobody connects to this process.
    is_listening(([127, 0, 0, 1], 9).into());
    sleep(Duration::from_mins(1)).await;
}

#[tokio::test]
async fn a_lock_of_a_dead_process_expires() {
    let server = RedisServer::start();
    let test = "lock::hold_a_lock_until_the_process_is_killed";
    Process::start(test, &server.url()).await.kill().await;
    let lock = connect(&server.url()).await;
    assert!(acquire(&lock, TTL).await.is_none());
    assert!(attempt(&lock, TTL, millis(10_000)).await.unwrap().is_some());
}

#[tokio::test]
async fn a_full_server_rejects_new_locks_and_keeps_old_ones() {
    let server = RedisServer::start();
    let lock = connect(&server.url()).await;
    let guard = acquire(&lock, TTL).await.unwrap();
    server.cli(&["CONFIG", "SET", "maxmemory", "1"]);
    assert!(acquire(&lock, TTL).await.is_none());
    let other = lock.try_acquire("another key", TTL, Duration::ZERO).await;
    let error = other.err().unwrap();
    assert_eq!(error.kind(), StoreErrorKind::Full);
    assert!(error.to_string().contains("maxmemory"), "{error}");
    assert!(guard.renew(TTL).await.unwrap());
    assert!(guard.release().await.unwrap());
}

#[tokio::test]
async fn a_value_of_another_program_is_not_overwritten() {
    let server = RedisServer::start();
    let lock = connect(&server.url()).await;
    server.cli(&["RPUSH", STORED, "x"]);
    let error = attempt(&lock, TTL, Duration::ZERO).await.err();
    let error = error.unwrap();
    assert_eq!(error.kind(), StoreErrorKind::Unreadable);
    assert!(error.to_string().contains(STORED), "{error}");
    sleep(millis(50)).await;
    assert_eq!(server.cli(&["LLEN", STORED]), "1");
}

/// Locks exclude each other, and a cache with this lock stores a response. Several keys are used,
/// so that each node of a cluster has some.
pub(crate) async fn locks_and_caches_work(store: &RedisStore) {
    let lock = RedisLock::new(store.clone());
    for key in ["a", "b", "c", "d", "e", "f"] {
        let acquire = async || lock.try_acquire(key, TTL, Duration::ZERO).await.unwrap();
        let guard = acquire().await.unwrap();
        assert!(acquire().await.is_none(), "{key}");
        assert!(guard.renew(TTL).await.unwrap(), "{key}");
        assert!(guard.release().await.unwrap(), "{key}");
    }
    let cache = LockedStore::new(RedisCache::new(store.clone()));
    for n in 0..6 {
        let token = Token::unique();
        // On a loaded machine, even a free lock can take longer than the store waits for it.
        eventually("the record is stored", async || {
            let stored = cache.complete(&key(n), token, record(9), HOUR).await;
            stored
                .inspect_err(|error| assert_eq!(error.kind(), StoreErrorKind::Busy, "{error}"))
                .is_ok()
        })
        .await;
        let found = cache.claim(&key(n), claim(token)).await.unwrap();
        assert_eq!(found, ClaimOutcome::Completed(record(9)));
    }
}

/// Another owner may have had the lock in the meantime.
#[tokio::test]
async fn a_renewal_does_not_take_an_expired_lock_again() {
    let server = RedisServer::start();
    let lock = connect(&server.url()).await;
    let guard = acquire(&lock, TTL).await.unwrap();
    assert!(guard.renew(millis(50)).await.unwrap());
    sleep(millis(100)).await;
    assert!(!guard.renew(TTL).await.unwrap());
    assert_eq!(left(&server), -2);
}
