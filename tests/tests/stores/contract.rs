//! Every store keeps the rules of its trait.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use idempotent_runtime::{
    MemoryStore, SqliteStore,
    lock::{DistributedLock, InProcessLock, LockGuard, StripedLock},
    store::{Cache, LockedStore, Store, StoreError, WhenFull},
    testing::{self, FaultyStore, LeasedStore},
};
#[cfg(feature = "much-time")]
use idempotent_runtime::{PostgresStore, store::RedisCache};
use idempotent_tests::sqlite::SqliteFile;
#[cfg(feature = "much-time")]
use idempotent_tests::{
    postgres::PostgresDatabase,
    redis::{RedisServer, assuming_durable},
};

use crate::faulty_cache::MapCache;

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn memory() {
    testing::contract(async || MemoryStore::new()).await;
    testing::contract(async || MemoryStore::new().when_full(WhenFull::Reject)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_store_that_is_chosen_at_run_time() {
    let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
    assert!(Store::journals(&store).is_some());
    testing::contract(async || Arc::clone(&store)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn leased() {
    testing::contract(async || LeasedStore::new()).await;
    testing::contract(async || FaultyStore::new(LeasedStore::new()).yielding()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn cache_and_lock() {
    let store = || LockedStore::new(MapCache::default());
    testing::contract(async || store()).await;
    testing::contract(async || store().lock(InProcessLock::new())).await;
    testing::contract(async || store().lock(StripedLock::new())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
#[cfg(feature = "much-time")]
async fn redis() {
    let server = RedisServer::start();
    let store = assuming_durable()
        .connect(&server.url(), "tests")
        .await
        .unwrap();
    testing::contract(async || store.clone()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
#[cfg(feature = "much-time")]
async fn redis_cache_and_lock() {
    let server = RedisServer::start();
    let cache = async || RedisCache::connect(&server.url(), "tests").await.unwrap();
    testing::contract(async || LockedStore::new(cache().await)).await;
    for key in server.cli(&["KEYS", "*"]).lines() {
        assert_ne!(server.cli(&["PTTL", key]), "-1", "{key} never expires");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
#[cfg(feature = "much-time")]
async fn postgres() {
    let database = PostgresDatabase::new().await;
    PostgresStore::migrate(&database.pool(1)).await.unwrap();
    let store = PostgresStore::new(database.pool(10), "tests")
        .await
        .unwrap();
    testing::contract(async || store.clone()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sqlite() {
    let file = SqliteFile::new();
    SqliteStore::migrate(&file.pool()).await.unwrap();
    let store = SqliteStore::new(file.pool(), "tests").await.unwrap();
    testing::contract(async || store.clone()).await;
}

/// Provider keys depend on the namespace, and transactions need the SQL store.
#[tokio::test]
async fn a_wrapper_keeps_the_namespace_and_the_database_of_its_store() {
    let file = SqliteFile::new();
    SqliteStore::migrate(&file.pool()).await.unwrap();
    let store = SqliteStore::new(file.pool(), "orders").await.unwrap();
    let wrapped: Arc<dyn Store> = Arc::new(FaultyStore::new(Arc::new(store)));
    let journals = Store::journals(&wrapped).unwrap();
    assert_eq!(journals.namespace(), "orders");
    assert!(journals.sql_store().unwrap().is::<SqliteStore>());

    let without_journals = FaultyStore::new(LockedStore::new(MapCache::default()));
    assert!(without_journals.journals().is_none());
}

/// A write of a long-lived entry holds the lock for longer than other commands wait for it.
struct SlowCache(MapCache);

impl Cache for SlowCache {
    async fn get(&self, key: &str) -> Result<Option<Bytes>, StoreError> {
        self.0.get(key).await
    }

    async fn set(&self, key: &str, value: Bytes, expiry: Duration) -> Result<(), StoreError> {
        if expiry >= Duration::from_hours(1) {
            tokio::time::sleep(Duration::from_millis(80)).await;
        }
        self.0.set(key, value, expiry).await
    }

    async fn remove(&self, key: &str) -> Result<(), StoreError> {
        self.0.remove(key).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_may_be_busy_for_a_moment() {
    let cache = || SlowCache(MapCache::default());
    testing::contract(async || LockedStore::new(cache()).lock(InProcessLock::new())).await;
}

/// Every second wait for this lock takes so long that the store gives up, as on a starved machine.
#[derive(Default)]
struct BusyLock {
    lock: InProcessLock,
    tries: AtomicUsize,
}

#[async_trait]
impl DistributedLock for BusyLock {
    async fn try_acquire(
        &self,
        key: &str,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<Box<dyn LockGuard>>, StoreError> {
        if self.tries.fetch_add(1, Relaxed).is_multiple_of(2) {
            tokio::time::sleep(Duration::from_millis(60)).await;
            return Ok(None);
        }
        self.lock.try_acquire(key, ttl, wait).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_busy_lock_is_no_broken_rule() {
    testing::contract(async || LockedStore::new(MapCache::default()).lock(BusyLock::default()))
        .await;
}
