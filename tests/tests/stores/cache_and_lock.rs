//! A cache and a lock as a store.

use std::{error::Error as _, sync::Arc, time::Duration};

use bytes::Bytes;
use idempotent_runtime::{
    Caller, IdempotencyRuntime, Settings,
    lock::{DistributedLock, InProcessLock, LockGuard, StripedLock},
    store::{
        Cache, Entry, LockedStore, Put, Record, StorageKey, Store, StoreError, StoreErrorKind,
        Token,
        unstable::{
            JournalState,
            claim_rules::{ClaimOutcome, CompleteOutcome, RenewOutcome},
        },
    },
};
use idempotent_tests::{
    log::Log,
    service::Service,
    store::{Answer, Commands as _, HOUR, claim, journal, key, record},
};
use tokio::time::{Instant, sleep, timeout};

use crate::faulty_cache::{FaultyLock, MapCache};

/// Longer than a command waits for a busy lock.
const SLOW_READ: Duration = Duration::from_millis(80);

/// Two replicas that use the same cache and the same lock.
struct Replicas {
    cache: MapCache,
    lock: FaultyLock,
    one: LockedStore<MapCache>,
    two: LockedStore<MapCache>,
}

impl Replicas {
    fn new() -> Self {
        let (cache, lock) = (MapCache::default(), FaultyLock::new());
        let store = || LockedStore::new(cache.clone()).lock(lock.clone());
        Self {
            one: store(),
            two: store(),
            cache,
            lock,
        }
    }

    /// Takes the lock of the key that all tests here use.
    async fn lock_key(&self) -> Box<dyn LockGuard> {
        let (name, ttl) = (key(1).to_string(), Duration::from_secs(30));
        let guard = self.lock.lock.try_acquire(&name, ttl, Duration::ZERO).await;
        guard.unwrap().expect("the lock is free")
    }
}

async fn claims(store: &impl Store, token: Token) -> Answer<ClaimOutcome> {
    store.claim(&key(1), claim(token)).await
}

async fn completes(store: &impl Store, token: Token) -> Answer<CompleteOutcome> {
    store.complete(&key(1), token, record(10), HOUR).await
}

async fn releases(store: &impl Store, token: Token) -> Answer<Option<Arc<Record>>> {
    store.release(&key(1), token).await
}

async fn renews(store: &impl Store, token: Token) -> Answer<RenewOutcome> {
    store.renew(&key(1), claim(token)).await
}

#[tokio::test(start_paused = true)]
async fn the_lock_is_held_only_while_the_cache_changes() {
    let replicas = Replicas::new();
    let (a, b) = (Token::unique(), Token::unique());
    assert_eq!(
        claims(&replicas.one, a).await.unwrap(),
        ClaimOutcome::Claimed
    );
    assert!(replicas.lock.lock.is_empty());
    let acquired = replicas.lock.acquires.count();
    let busy = claims(&replicas.two, b).await.unwrap();
    assert!(matches!(busy, ClaimOutcome::InProgress { .. }), "{busy:?}");
    assert_eq!(
        completes(&replicas.one, a).await.unwrap(),
        CompleteOutcome::Stored
    );
    assert_eq!(
        claims(&replicas.two, b).await.unwrap(),
        ClaimOutcome::Completed(record(10))
    );
    assert_eq!(
        replicas.lock.acquires.count(),
        acquired + 1,
        "only the record needs the lock"
    );
    assert!(replicas.lock.lock.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_key_cannot_be_claimed_while_its_lock_is_busy() {
    let replicas = Replicas::new();
    let running = replicas.lock_key().await;
    let token = Token::unique();
    let busy = claims(&replicas.one, token).await.unwrap();
    assert!(matches!(busy, ClaimOutcome::InProgress { .. }), "{busy:?}");
    assert!(replicas.cache.keys().is_empty());
    drop(running);
    assert_eq!(
        claims(&replicas.one, token).await.unwrap(),
        ClaimOutcome::Claimed
    );
}

#[tokio::test(start_paused = true)]
async fn no_claim_is_lost_while_the_lock_is_busy() {
    let replicas = Replicas::new();
    let token = Token::unique();
    claims(&replicas.one, token).await.unwrap();
    let guard = replicas.lock_key().await;
    for error in [
        renews(&replicas.one, token).await.unwrap_err(),
        completes(&replicas.one, token).await.unwrap_err(),
        releases(&replicas.one, token).await.unwrap_err(),
    ] {
        // This must not be reported as an outage, because during an outage requests may run without
        // a claim.
        assert_eq!(error.kind(), StoreErrorKind::Busy, "{error}");
    }
    drop(guard);
    assert_eq!(
        renews(&replicas.one, token).await.unwrap(),
        RenewOutcome::Renewed
    );
}

/// The holder of the lock may be writing the claim of this request, whose reply was lost.
#[tokio::test(start_paused = true)]
async fn a_key_without_an_entry_is_neither_completed_nor_released_while_its_lock_is_busy() {
    let replicas = Replicas::new();
    let token = Token::unique();
    let _guard = replicas.lock_key().await;
    for error in [
        completes(&replicas.one, token).await.unwrap_err(),
        releases(&replicas.one, token).await.unwrap_err(),
    ] {
        assert_eq!(error.kind(), StoreErrorKind::Busy, "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_command_waits_for_a_lock_that_is_busy_for_a_moment() {
    let replicas = Replicas::new();
    let guard = replicas.lock_key().await;
    let unlock = async {
        sleep(Duration::from_millis(35)).await;
        drop(guard);
    };
    let (completed, ()) = tokio::join!(completes(&replicas.one, Token::unique()), unlock);
    assert_eq!(completed.unwrap(), CompleteOutcome::Stored);
}

#[tokio::test(start_paused = true)]
async fn a_command_that_cannot_read_under_its_lock_does_not_trust_its_earlier_read() {
    for command in ["claim", "renew", "complete", "release"] {
        let replicas = Replicas::new();
        let (store, token) = (&replicas.one, Token::unique());
        if command != "claim" {
            claims(store, token).await.unwrap();
        }
        let guard = replicas.lock_key().await;
        let waiting = async {
            match command {
                "claim" => claims(store, token).await.map(drop),
                "renew" => renews(store, token).await.map(drop),
                "complete" => completes(store, token).await.map(drop),
                _ => releases(store, token).await.map(drop),
            }
        };
        // After the first read, the holder of the lock stores its record, and the cache fails.
        let name = key(1).to_string();
        let (token, record) = (Token::unique(), record(5));
        let other = Entry::Record { token, record }.to_bytes();
        let holder = async {
            sleep(Duration::from_millis(5)).await;
            replicas.cache.write(&name, other.clone(), HOUR);
            replicas.cache.reads.fail();
            drop(guard);
        };
        let (result, ()) = tokio::join!(waiting, holder);
        assert_eq!(replicas.cache.read(&name), Some(other), "{command}");
        assert_eq!(result.unwrap_err().kind(), StoreErrorKind::Unavailable);
        assert!(replicas.lock.lock.is_empty(), "{command}");
    }
}

#[tokio::test(start_paused = true)]
async fn two_stores_in_one_process_share_the_default_lock() {
    let cache = MapCache::default();
    cache.writes.delay(Duration::from_millis(5));
    let (one, two) = (LockedStore::new(cache.clone()), LockedStore::new(cache));
    let (a, b) = (Token::unique(), Token::unique());
    let (first, second) = tokio::join!(claims(&one, a), claims(&two, b));
    let both_run = [ClaimOutcome::Claimed, ClaimOutcome::Claimed];
    assert_ne!([first.unwrap(), second.unwrap()], both_run);
}

#[tokio::test(start_paused = true)]
async fn the_cache_never_gets_an_expiry_of_zero() {
    let store = Replicas::new().one;
    store
        .complete(&key(1), Token::unique(), record(10), Duration::ZERO)
        .await
        .unwrap();
    assert!(store.get(&key(1)).await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_journal_is_rejected() {
    let entry = Entry::Journal(journal(JournalState::Open));
    let put = Replicas::new().one.put(&key(1), entry, HOUR).await;
    assert_eq!(put.unwrap_err().kind(), StoreErrorKind::Unsupported);
}

#[tokio::test(start_paused = true)]
async fn a_slow_cache_stores_claims_and_records() {
    let replicas = Replicas::new();
    replicas.cache.reads.delay(SLOW_READ);
    let service = Service::on([replicas.one]);
    service.replica().send("/", "x").await.assert_fresh(201);
    service.replica().send("/", "x").await.assert_replayed(201);
}

#[tokio::test(start_paused = true)]
async fn a_store_timeout_below_a_second_is_an_error() {
    for (millis, is_valid) in [(999, false), (1000, true)] {
        let settings = Settings::default().store_timeout(Duration::from_millis(millis));
        let builder = IdempotencyRuntime::builder(Caller::shared()).settings(settings);
        let built = builder.store(Replicas::new().one).build();
        assert_eq!(built.is_ok(), is_valid, "{millis}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_cache_that_rejects_writes_is_not_healthy() {
    let replicas = Replicas::new();
    replicas.cache.reads.delay(SLOW_READ);
    replicas.cache.writes.fail();
    let [one, two] = [replicas.one, replicas.two].map(|store| Service::on([store]).replica());
    // Both checks need the lock of the same key, and only the first gets it.
    let (first, second) = tokio::join!(one.runtime.health(), two.runtime.health());
    assert!(!first.is_guarded());
    assert!(!second.is_guarded());
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_is_always_busy_is_not_healthy() {
    struct AlwaysBusy;
    #[idempotent_runtime::async_trait]
    impl DistributedLock for AlwaysBusy {
        async fn try_acquire(
            &self,
            _: &str,
            _: Duration,
            wait: Duration,
        ) -> Result<Option<Box<dyn LockGuard>>, StoreError> {
            sleep(wait).await;
            Ok(None)
        }
    }
    let store = LockedStore::new(MapCache::default()).lock(AlwaysBusy);
    let replica = Service::on([store]).replica();
    assert!(!replica.runtime.health().await.is_guarded());
}

#[tokio::test(start_paused = true)]
async fn a_write_that_was_given_up_keeps_the_lock_until_it_ends() {
    let replicas = Replicas::new();
    replicas.cache.writes.hang();
    let claim = timeout(
        Duration::from_secs(1),
        claims(&replicas.one, Token::unique()),
    )
    .await;
    assert!(claim.is_err());
    assert!(!replicas.lock.lock.is_empty());
    sleep(Duration::from_secs(10)).await;
    assert!(replicas.lock.lock.is_empty(), "the write has a time limit");
    // A command that was given up before its write leaves nothing behind.
    replicas.cache.writes.work();
    replicas.cache.reads.hang();
    let claim = timeout(
        Duration::from_secs(1),
        claims(&replicas.one, Token::unique()),
    )
    .await;
    assert!(claim.is_err());
    assert!(replicas.lock.lock.is_empty() && replicas.cache.keys().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_write_that_hangs_fails_before_its_lock_expires() {
    let replicas = Replicas::new();
    replicas.cache.writes.hang();
    let start = Instant::now();
    claims(&replicas.one, Token::unique()).await.unwrap_err();
    assert!(start.elapsed() < *replicas.lock.ttl.lock());
}

#[tokio::test(start_paused = true)]
async fn an_error_says_whether_the_cache_or_the_lock_has_failed() {
    let replicas = Replicas::new();
    let calls = [
        (&replicas.cache.reads, "the cache could not be read"),
        (&replicas.lock.acquires, "the lock has failed"),
        (&replicas.cache.writes, "the cache could not be written"),
    ];
    for (calls, message) in calls {
        calls.fail();
        let error = claims(&replicas.one, Token::unique()).await.unwrap_err();
        assert_eq!(error.kind(), StoreErrorKind::Unavailable);
        assert!(error.to_string().starts_with(message), "{error}");
        let source = error
            .source()
            .expect("the error of the cache or of the lock");
        assert!(
            source.to_string().contains("the test makes this call fail"),
            "{source}"
        );
        calls.work();
    }
}

#[tokio::test(start_paused = true)]
async fn a_probe_checks_the_cache_and_the_lock() {
    let replicas = Replicas::new();
    replicas.one.probe().await.unwrap();
    assert_eq!(replicas.lock.acquires.count(), 1);
    replicas.lock.acquires.fail();
    let error = replicas.one.probe().await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Unavailable);
    assert!(error.to_string().contains("lock"), "{error}");
    // This store uses a lock of the process, which cannot fail.
    LockedStore::new(MapCache::default()).probe().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_value_that_cannot_be_read_is_not_overwritten() {
    let name = key(1).to_string();
    let replicas = Replicas::new();
    completes(&replicas.one, Token::unique()).await.unwrap();
    let record = replicas.cache.read(&name).unwrap();
    let incomplete = record.slice(..record.len() - 1);
    for value in [&b""[..], b"42", b"IDP2C ", &incomplete] {
        replicas.cache.write(&name, value.to_vec(), HOUR);
        let token = Token::unique();
        for error in [
            claims(&replicas.one, token).await.unwrap_err(),
            completes(&replicas.one, token).await.unwrap_err(),
            renews(&replicas.one, token).await.unwrap_err(),
            releases(&replicas.one, token).await.unwrap_err(),
        ] {
            assert_eq!(error.kind(), StoreErrorKind::Unreadable, "{error}");
            assert!(error.to_string().contains(&name), "{error}");
        }
        assert_eq!(replicas.cache.read(&name).as_deref(), Some(value));
        assert!(replicas.lock.lock.is_empty());
    }
}

/// A shared cache that offers a lock, like `RedisCache`.
/// A shared cache, with or without a lock.
struct SharedCache(MapCache, Option<FaultyLock>);

impl Cache for SharedCache {
    async fn get(&self, key: &str) -> Result<Option<Bytes>, StoreError> {
        self.0.get(key).await
    }

    async fn set(&self, key: &str, value: Bytes, expiry: Duration) -> Result<(), StoreError> {
        self.0.set(key, value, expiry).await
    }

    async fn remove(&self, key: &str) -> Result<(), StoreError> {
        self.0.remove(key).await
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn lock(&self) -> Option<Arc<dyn DistributedLock>> {
        Some(Arc::new(self.1.clone()?))
    }
}

#[tokio::test(start_paused = true)]
async fn a_chosen_lock_is_used_in_place_of_the_lock_of_the_cache() {
    let (own, chosen) = (FaultyLock::new(), FaultyLock::new());
    let store = || LockedStore::new(SharedCache(MapCache::default(), Some(own.clone())));
    claims(&store(), Token::unique()).await.unwrap();
    assert_eq!((own.acquires.count(), chosen.acquires.count()), (1, 0));
    claims(&store().lock(chosen.clone()), Token::unique())
        .await
        .unwrap();
    assert_eq!((own.acquires.count(), chosen.acquires.count()), (1, 1));
}

struct Wrapper<S>(S);

#[idempotent_runtime::async_trait]
impl<S: Store> Store for Wrapper<S> {
    async fn get(&self, key: &StorageKey) -> Answer<Option<Entry>> {
        self.0.get(key).await
    }

    async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> Answer<Put> {
        self.0.put(key, entry, lifetime).await
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Answer<Option<Entry>> {
        self.0.remove(key, token).await
    }

    fn inner(&self) -> Option<&dyn Store> {
        Some(&self.0)
    }
}

#[tokio::test(start_paused = true)]
async fn the_start_warns_unless_the_cache_and_the_lock_are_shared() {
    fn warnings(store: impl Store) -> String {
        let (log, _guard) = Log::begin();
        let builder = IdempotencyRuntime::builder(Caller::shared()).store(store);
        drop(builder.build().unwrap());
        let warnings = log.with("WARN");
        assert!(warnings.len() <= 1, "{warnings:?}");
        warnings.concat()
    }
    let local = || LockedStore::new(MapCache::default());
    let shared = || LockedStore::new(SharedCache(MapCache::default(), Some(FaultyLock::new())));
    assert_eq!(warnings(shared()), "");
    for (warning, unshared) in [
        (warnings(local()), "its cache or its lock,"),
        (warnings(local().lock(FaultyLock::new())), "its cache,"),
        (warnings(shared().lock(StripedLock::new())), "its lock,"),
        (warnings(shared().lock(InProcessLock::new())), "its lock,"),
        (warnings(Wrapper(local())), "its cache or its lock,"),
        (warnings(Arc::new(local())), "its cache or its lock,"),
    ] {
        let expected = format!("do not share {unshared}");
        assert!(warning.contains(&expected), "{expected}: {warning}");
        let names_the_method = warning.contains("`DistributedLock::is_shared`");
        assert_eq!(names_the_method, unshared.contains("lock"), "{warning}");
    }
}

#[test]
fn a_shared_cache_needs_a_lock_that_the_application_has_chosen() {
    let builder = || IdempotencyRuntime::builder(Caller::shared());
    let store = || LockedStore::new(SharedCache(MapCache::default(), None));
    for builder in [builder().store(store()), builder().store(Wrapper(store()))] {
        let error = builder.build().unwrap_err().to_string();
        assert!(error.contains("add `.lock(..)`"), "{error}");
    }
    let for_one_process = builder().store(store().lock(StripedLock::new()));
    drop(for_one_process.build().unwrap());
}
