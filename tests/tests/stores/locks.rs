//! The locks that work within one process.

use std::{
    collections::HashSet,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use idempotent_runtime::lock::{DistributedLock, InProcessLock, LockGuard, StripedLock};
use idempotent_tests::{log::Log, process::run_alone};
use tokio::{
    task::{self, JoinSet},
    time::{Instant, timeout},
};

const TTL: Duration = Duration::from_mins(10);
const KEYS: [&str; 3] = ["a", "b", "c"];

async fn acquire(lock: &impl DistributedLock, key: &str) -> Option<Box<dyn LockGuard>> {
    lock.try_acquire(key, TTL, Duration::ZERO).await.unwrap()
}

/// How many tasks own each key at the moment.
type Owners = Arc<[AtomicUsize; 3]>;

/// Acquires the lock, and checks that no other task owns it. Returns how often it was acquired.
async fn own(lock: &impl DistributedLock, key: usize, wait: Duration, owners: &Owners) -> usize {
    struct Owner<'a>(&'a AtomicUsize);
    impl Drop for Owner<'_> {
        fn drop(&mut self) {
            self.0.fetch_sub(1, Ordering::SeqCst);
        }
    }
    let Some(guard) = lock.try_acquire(KEYS[key], TTL, wait).await.unwrap() else {
        return 0;
    };
    assert_eq!(
        owners[key].fetch_add(1, Ordering::SeqCst),
        0,
        "two tasks own the lock"
    );
    let owner = Owner(&owners[key]);
    task::yield_now().await;
    drop(owner);
    if key == 0 {
        drop(guard);
    } else {
        assert!(guard.release().await.unwrap());
    }
    1
}

/// 64 tasks want three keys, and many of them give up at some point. Returns how often a lock was
/// acquired.
async fn acquire_from_many_tasks(lock: impl DistributedLock + Clone) -> usize {
    let owners = Owners::default();
    let mut tasks = JoinSet::new();
    for task in 0..64 {
        let (lock, owners) = (lock.clone(), Arc::clone(&owners));
        tasks.spawn(async move {
            let mut acquired = 0;
            for round in 0..1000 {
                let wait = [Duration::ZERO, Duration::from_millis(3), TTL][(task * 7 + round) % 3];
                let own = own(&lock, (task + round) % 3, wait, &owners);
                if (task * 5 + round) % 4 == 0 {
                    let limit = Duration::from_micros(((task * 37 + round * 91) % 300) as u64);
                    acquired += timeout(limit, own).await.unwrap_or(0);
                } else {
                    acquired += own.await;
                }
            }
            acquired
        });
    }
    let acquired = timeout(Duration::from_mins(1), tasks.join_all()).await;
    acquired.expect("no task waits for ever").into_iter().sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_key_has_one_owner_although_tasks_give_up() {
    let lock = InProcessLock::new();
    let acquired = acquire_from_many_tasks(lock.clone()).await;
    assert!(acquired > 5_000, "{acquired}");
    assert!(lock.is_empty(), "{} keys are still locked", lock.len());

    let lock = StripedLock::new();
    let acquired = acquire_from_many_tasks(lock.clone()).await;
    assert!(acquired > 5_000, "{acquired}");
    for key in KEYS {
        assert!(acquire(&lock, key).await.is_some(), "{key} is still locked");
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_tasks_get_the_lock_in_the_order_of_their_arrival() {
    let lock = InProcessLock::new();
    let first = acquire(&lock, "a").await;
    let served = Arc::new(AtomicUsize::new(0));
    let mut tasks = JoinSet::new();
    for place in 0..20 {
        let (lock, served) = (lock.clone(), Arc::clone(&served));
        tasks.spawn(async move {
            let guard = lock.try_acquire("a", TTL, TTL).await;
            assert_eq!(served.fetch_add(1, Ordering::SeqCst), place);
            drop(guard);
        });
        task::yield_now().await;
    }
    for wait in [Duration::ZERO, Duration::from_secs(5)] {
        let start = Instant::now();
        assert!(lock.try_acquire("a", TTL, wait).await.unwrap().is_none());
        assert_eq!(start.elapsed().as_secs(), wait.as_secs());
    }
    drop(first);
    tasks.join_all().await;
    assert_eq!(served.load(Ordering::SeqCst), 20);
}

#[tokio::test]
async fn a_released_key_needs_no_memory() {
    let lock = InProcessLock::new();
    let mut guards = Vec::new();
    for n in 0..200_000 {
        let guard = acquire(&lock, &format!("key {n}")).await;
        if n % 2 == 0 {
            guards.push(guard.unwrap());
        }
    }
    assert_eq!(lock.len(), 100_000);
    guards.clear();
    assert!(lock.is_empty());
}

/// The keys among the first ten thousand that share a lock with `key`.
async fn neighbours(lock: &StripedLock, key: &str) -> Vec<String> {
    let _guard = acquire(lock, key).await;
    let mut neighbours = Vec::new();
    for n in 0..10_000 {
        let other = format!("key {n}");
        if other != key && acquire(lock, &other).await.is_none() {
            neighbours.push(other);
        }
    }
    neighbours
}

#[tokio::test(start_paused = true)]
async fn which_keys_share_a_lock_is_random() {
    let mut seen = HashSet::new();
    for _ in 0..4 {
        let neighbours = neighbours(&StripedLock::new(), "key 0").await;
        // About forty of ten thousand keys share one of 256 locks.
        assert!((10..100).contains(&neighbours.len()), "{neighbours:?}");
        seen.insert(neighbours);
    }
    assert!(seen.len() > 1);
}

#[test]
fn the_log_warns_once_that_other_replicas_do_not_see_the_lock() {
    drop(run_alone("locks::use_locks_of_the_process", &[]));
}

#[tokio::test]
#[ignore = "another test runs it in a process of its own, because each warning is logged once"]
async fn use_locks_of_the_process() {
    let (log, _guard) = Log::begin();
    drop(acquire(&StripedLock::new(), "a").await);
    assert_eq!(log.with("WARN"), [""; 0]);

    for _ in 0..5 {
        drop(acquire(&InProcessLock::new(), "a").await);
    }
    let warnings = log.with("WARN");
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    for part in ["`InProcessLock`", "`RedisLock`", "a shared cache"] {
        assert!(warnings[0].contains(part), "{part}: {warnings:?}");
    }
}
