//! A cache or a lock that fails, hangs or is busy: what the clients of a service notice.

use std::{collections::BTreeMap, time::Duration};

use idempotent_runtime::{
    OnStoreFailure, Settings, StoreHealth, lock::DistributedLock as _, store::LockedStore,
};
use idempotent_tests::{
    http::Outcome::Fresh,
    service::{Replica, Service},
};
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use tokio::{
    runtime::Builder,
    time::{Instant, sleep},
};

use crate::faulty_cache::{Calls, FaultyLock, MapCache};

struct Shop {
    cache: MapCache,
    lock: FaultyLock,
    service: Service,
}

impl Shop {
    fn new() -> Self {
        let (cache, lock) = (MapCache::default(), FaultyLock::new());
        let store = LockedStore::new(cache.clone()).lock(lock.clone());
        Self {
            cache,
            lock,
            service: Service::on([store]),
        }
    }

    fn replica(&self, on_store_failure: OnStoreFailure) -> Replica {
        let mut service = self.service.clone();
        service.on_store_failure = Some(on_store_failure);
        service.replica_with(Settings::default())
    }
}

async fn until_guarded(replica: &Replica) {
    let start = Instant::now();
    while !replica.runtime.health().await.is_guarded() {
        assert!(
            start.elapsed() < Duration::from_secs(5),
            "the store is not used again"
        );
        sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_cache_or_a_lock_that_hangs_delays_only_the_first_request() {
    let hanging: [fn(&Shop) -> &Calls; 2] = [|shop| &shop.cache.reads, |shop| &shop.lock.acquires];
    for calls in hanging {
        let shop = Shop::new();
        let replica = shop.replica(OnStoreFailure::Open);
        calls(&shop).hang();
        for n in 0..20 {
            let start = Instant::now();
            let reply = replica
                .spawn_with("/", &n.to_string(), "tea")
                .await
                .unwrap();
            reply.assert_fresh(201);
            // The first request waits for its claim, and for a probe of the store.
            let limit = if n == 0 {
                Duration::from_secs(3)
            } else {
                Duration::from_millis(1)
            };
            assert!(
                start.elapsed() <= limit,
                "request {n} took {:?}",
                start.elapsed()
            );
            sleep(Duration::from_millis(100)).await;
            let health = replica.runtime.health().await;
            assert!(matches!(health.store, StoreHealth::Down { .. }));
        }
        calls(&shop).work();
        until_guarded(&replica).await;
        replica.send("/", "tea").await.assert_fresh(201);
        assert_eq!(replica.guarded(), [vec![false; 20], vec![true]].concat());
    }
}

#[tokio::test(start_paused = true)]
async fn the_health_notices_a_failing_lock_before_a_request_does() {
    for hangs in [false, true] {
        let shop = Shop::new();
        let replica = shop.replica(OnStoreFailure::Open);
        replica.send("/", "tea").await.assert_fresh(201);
        assert!(replica.runtime.health().await.is_guarded());
        if hangs {
            shop.lock.acquires.hang();
        } else {
            shop.lock.acquires.fail();
        }
        assert!(
            !replica.runtime.health().await.is_guarded(),
            "the lock hangs: {hangs}"
        );
        shop.lock.acquires.work();
        until_guarded(&replica).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_record_is_replayed_while_only_the_lock_is_down() {
    for fail in [Calls::fail, Calls::hang] {
        let shop = Shop::new();
        let replica = shop.replica(OnStoreFailure::Open);
        replica.send("/", "tea").await.assert_fresh(201);
        fail(&shop.lock.acquires);
        let new_key = replica.spawn_with("/", "new", "tea").await.unwrap();
        new_key.assert_fresh(201);
        replica.send("/", "tea").await.assert_replayed(201);
    }
}

/// Another program holds the lock. A request waits for the lock like for another request with its
/// key.
#[tokio::test(start_paused = true)]
async fn a_busy_lock_is_no_outage() {
    for (seconds, outcome) in [(4, Fresh(201)), (60, Fresh(409))] {
        let shop = Shop::new();
        let replica = shop.replica(OnStoreFailure::Open);
        // The lock has the name of the record.
        replica.send("/", "tea").await.assert_fresh(201);
        let name = shop.cache.keys().pop().unwrap();
        shop.cache.write(&name, "", Duration::ZERO);
        let ttl = Duration::from_secs(seconds);
        let guard = shop.lock.lock.try_acquire(&name, ttl, Duration::ZERO).await;
        tokio::spawn(async move {
            sleep(ttl).await;
            drop(guard);
        });
        let start = Instant::now();
        let reply = replica.send("/", "tea").await;
        assert_eq!(reply.outcome(), outcome);
        // The waiting time of a request is 5 seconds.
        assert_eq!(start.elapsed().as_secs(), seconds.min(5));
        if outcome == Fresh(409) {
            assert_eq!(reply.problem(), "urn:idempotency:in-flight");
        }
    }
}

#[derive(Clone, Copy)]
struct Expected {
    status: u16,
    runs: usize,
}

const REJECTED: Expected = Expected {
    status: 503,
    runs: 0,
};

/// Counts the failures by operation while one kind of call fails.
fn degraded(
    on_store_failure: OnStoreFailure,
    fail: impl Fn(&Shop),
    expected: Expected,
) -> BTreeMap<String, u64> {
    let recorder = DebuggingRecorder::new();
    metrics::with_local_recorder(&recorder, || {
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build();
        runtime.unwrap().block_on(async {
            let shop = Shop::new();
            let replica = shop.replica(on_store_failure);
            fail(&shop);
            let reply = replica.send("/", "tea").await;
            assert_eq!(reply.status, expected.status);
            assert_eq!(shop.service.runs.count(), expected.runs);
        });
    });
    let counters = recorder.snapshotter().snapshot().into_vec().into_iter();
    counters
        .filter(|(key, ..)| key.key().name() == "idempotency.degraded")
        .filter_map(|(key, _, _, value)| match value {
            DebugValue::Counter(count @ 1..) => {
                Some((key.key().labels().next()?.value().to_owned(), count))
            }
            _ => None,
        })
        .collect()
}

#[test]
fn failures_of_the_cache_and_of_the_lock_are_counted_separately() {
    type Fail = fn(&Shop);
    let failures: [(&str, Fail); 5] = [
        ("read", |shop| shop.cache.reads.fail()),
        ("read", |shop| shop.cache.reads.hang()),
        ("lock", |shop| shop.lock.acquires.fail()),
        ("lock", |shop| shop.lock.acquires.hang()),
        ("write", |shop| shop.cache.writes.fail()),
    ];
    for (policy, outcome) in [
        (
            OnStoreFailure::Open,
            Expected {
                status: 201,
                runs: 1,
            },
        ),
        (OnStoreFailure::Closed, REJECTED),
    ] {
        for (operation, fail) in failures {
            // A cache that can be read is not down.
            let outcome = if operation == "write" {
                REJECTED
            } else {
                outcome
            };
            let counted = degraded(policy, fail, outcome);
            assert!(counted.contains_key("claim"), "{operation}: {counted:?}");
            for other in ["read", "lock", "write"] {
                assert_eq!(
                    counted.contains_key(other),
                    other == operation,
                    "{counted:?}"
                );
            }
        }
        assert_eq!(
            degraded(
                policy,
                |_| {},
                Expected {
                    status: 201,
                    runs: 1
                }
            ),
            BTreeMap::new()
        );
    }
}
