//! A cache and a lock in memory whose calls fail when a test wants it.

use std::{
    collections::HashMap,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicU8, AtomicUsize, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use idempotent_runtime::{
    lock::{DistributedLock, InProcessLock, LockGuard},
    store::{Cache, StoreError},
};
use parking_lot::Mutex;
use tokio::{task, time::Instant};

/// The calls of one method. Clones share everything.
#[derive(Clone, Default)]
pub(crate) struct Calls(Arc<(AtomicU8, AtomicUsize)>);

impl Calls {
    /// Later calls work.
    pub(crate) fn work(&self) {
        self.0.0.store(0, Ordering::SeqCst);
    }

    /// Later calls return an error.
    pub(crate) fn fail(&self) {
        self.0.0.store(1, Ordering::SeqCst);
    }

    /// Later calls never end.
    pub(crate) fn hang(&self) {
        self.0.0.store(2, Ordering::SeqCst);
    }

    /// How many calls there were.
    pub(crate) fn count(&self) -> usize {
        self.0.1.load(Ordering::SeqCst)
    }

    async fn call(&self) -> Result<(), StoreError> {
        self.0.1.fetch_add(1, Ordering::SeqCst);
        // A call over a network takes a moment.
        task::yield_now().await;
        match self.0.0.load(Ordering::SeqCst) {
            0 => Ok(()),
            1 => Err(StoreError::unavailable("the test makes this call fail")),
            _ => pending().await,
        }
    }
}

/// A cache in memory that uses the clock of Tokio. Clones share everything.
#[derive(Clone, Default)]
pub(crate) struct MapCache {
    entries: Arc<Mutex<HashMap<String, (Bytes, Instant)>>>,
    /// The calls of [`Cache::get`].
    pub(crate) reads: Calls,
    /// The calls of [`Cache::set`] and [`Cache::remove`].
    pub(crate) writes: Calls,
}

impl MapCache {
    /// Reads a value, even if the calls of the cache fail.
    pub(crate) fn read(&self, key: &str) -> Option<Bytes> {
        let entries = self.entries.lock();
        let entry = entries.get(key).filter(|(_, end)| *end > Instant::now());
        entry.map(|(value, _)| value.clone())
    }

    /// Writes a value, even if the calls of the cache fail.
    pub(crate) fn write(&self, key: &str, value: impl Into<Bytes>, expiry: Duration) {
        let entry = (value.into(), Instant::now() + expiry);
        self.entries.lock().insert(key.to_owned(), entry);
    }

    pub(crate) fn keys(&self) -> Vec<String> {
        self.entries.lock().keys().cloned().collect()
    }
}

impl Cache for MapCache {
    async fn get(&self, key: &str) -> Result<Option<Bytes>, StoreError> {
        self.reads.call().await?;
        Ok(self.read(key))
    }

    async fn set(&self, key: &str, value: Bytes, expiry: Duration) -> Result<(), StoreError> {
        self.writes.call().await?;
        self.write(key, value, expiry);
        Ok(())
    }

    async fn remove(&self, key: &str) -> Result<(), StoreError> {
        self.writes.call().await?;
        self.entries.lock().remove(key);
        Ok(())
    }
}

/// An [`InProcessLock`] that can fail. Clones share everything.
#[derive(Clone)]
pub(crate) struct FaultyLock {
    pub(crate) lock: InProcessLock,
    /// The calls of [`DistributedLock::try_acquire`].
    pub(crate) acquires: Calls,
}

impl FaultyLock {
    pub(crate) fn new() -> Self {
        Self {
            lock: InProcessLock::new(),
            acquires: Calls::default(),
        }
    }
}

#[async_trait]
impl DistributedLock for FaultyLock {
    async fn try_acquire(
        &self,
        key: &str,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<Box<dyn LockGuard>>, StoreError> {
        self.acquires.call().await?;
        self.lock.try_acquire(key, ttl, wait).await
    }
}
