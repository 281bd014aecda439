//! A cache and a lock in memory whose calls fail when a test wants it.

use std::{
    collections::HashMap,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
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
use tokio::{
    task,
    time::{Instant, sleep},
};

#[derive(Clone, Copy)]
enum Fault {
    Error,
    Hang,
    Delay(Duration),
}

/// The calls of one method. Clones share everything.
#[derive(Clone, Default)]
pub(crate) struct Calls {
    fault: Arc<Mutex<Option<Fault>>>,
    count: Arc<AtomicUsize>,
}

impl Calls {
    /// Later calls work.
    pub(crate) fn work(&self) {
        *self.fault.lock() = None;
    }

    /// Later calls return an error.
    pub(crate) fn fail(&self) {
        *self.fault.lock() = Some(Fault::Error);
    }

    /// Later calls never end.
    pub(crate) fn hang(&self) {
        *self.fault.lock() = Some(Fault::Hang);
    }

    /// Later calls work after this delay.
    pub(crate) fn delay(&self, delay: Duration) {
        *self.fault.lock() = Some(Fault::Delay(delay));
    }

    /// How many calls there were.
    pub(crate) fn count(&self) -> usize {
        self.count.load(Ordering::SeqCst)
    }

    async fn call(&self) -> Result<(), StoreError> {
        self.count.fetch_add(1, Ordering::SeqCst);
        // A call over a network takes a moment.
        task::yield_now().await;
        let fault = *self.fault.lock();
        match fault {
            None => Ok(()),
            Some(Fault::Error) => Err(StoreError::unavailable("the test makes this call fail")),
            Some(Fault::Hang) => pending().await,
            Some(Fault::Delay(delay)) => {
                sleep(delay).await;
                Ok(())
            }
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
    /// The `ttl` of the last call.
    pub(crate) ttl: Arc<Mutex<Duration>>,
}

impl FaultyLock {
    pub(crate) fn new() -> Self {
        Self {
            lock: InProcessLock::new(),
            acquires: Calls::default(),
            ttl: Arc::default(),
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
        *self.ttl.lock() = ttl;
        self.acquires.call().await?;
        self.lock.try_acquire(key, ttl, wait).await
    }

    fn is_shared(&self) -> bool {
        true
    }
}
