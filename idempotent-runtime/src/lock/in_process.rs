//! A lock for each key, in the memory of this process.

use std::{
    collections::HashMap,
    sync::{Arc, Once, Weak},
    time::Duration,
};

use async_trait::async_trait;
use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    time::timeout,
};

use super::{DistributedLock, LockGuard};
use crate::error::StoreError;

/// A lock for each key, in the memory of this process.
///
/// For a service with one replica, and for tests. Other replicas do not see this lock, and its
/// first use logs a warning about this. If several owners wait for a key, they acquire the lock in
/// FIFO order. The `ttl` has no effect, because the lock disappears together with its process.
///
/// Clones share their locks.
///
/// ```
/// use idempotent_runtime::lock::{DistributedLock, InProcessLock};
/// use std::time::Duration;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let lock = InProcessLock::new();
/// let ttl = Duration::from_secs(30);
/// let guard = lock
///     .try_acquire("report-2026-12", ttl, Duration::ZERO)
///     .await?;
/// assert!(guard.is_some());
/// assert_eq!(lock.len(), 1);
/// drop(guard);
/// assert!(lock.is_empty());
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Default)]
pub struct InProcessLock {
    locks: Arc<parking_lot::Mutex<Locks>>,
}

/// The references are weak: a lock exists only while somebody holds it or waits for it. When the
/// map is full, the keys that nobody holds or waits for are removed.
type Locks = HashMap<Box<str>, Weak<Mutex<()>>>;

impl InProcessLock {
    /// Creates a lock with all keys unlocked.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the number of keys that have an owner or a waiter.
    #[must_use]
    pub fn len(&self) -> usize {
        let locks = self.locks.lock();
        locks
            .values()
            .filter(|lock| lock.strong_count() > 0)
            .count()
    }

    /// Returns `true` if no key has an owner or a waiter.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn get(&self, key: &str) -> Arc<Mutex<()>> {
        let mut locks = self.locks.lock();
        if let Some(lock) = locks.get(key).and_then(Weak::upgrade) {
            return lock;
        }
        if locks.len() == locks.capacity() {
            locks.retain(|_, lock| lock.strong_count() > 0);
            // `retain` is slow, because it reads all keys, and it runs when the map is full. So the
            // map gets room for as many new keys as it has now.
            let room = locks.len().max(16);
            locks.reserve(room);
        }
        let lock = Arc::default();
        locks.insert(key.into(), Arc::downgrade(&lock));
        lock
    }
}

#[async_trait]
impl DistributedLock for InProcessLock {
    async fn try_acquire(
        &self,
        key: &str,
        _ttl: Duration,
        wait: Duration,
    ) -> Result<Option<Box<dyn LockGuard>>, StoreError> {
        static WARNING: Once = Once::new();
        WARNING.call_once(|| {
            tracing::warn!(
                "`InProcessLock` works within this process only: if several replicas serve the \
                 same keys, use a lock that they share, such as `RedisLock`. A `LockedStore` then \
                 needs a shared cache too"
            );
        });
        Ok(acquire(self.get(key), wait).await)
    }
}

pub(super) async fn acquire(lock: Arc<Mutex<()>>, wait: Duration) -> Option<Box<dyn LockGuard>> {
    // `timeout` tries the lock once before it looks at the time. So a free lock is taken even if
    // `wait` is zero.
    let guard = timeout(wait, lock.lock_owned()).await.ok()?;
    Some(Box::new(guard))
}

#[async_trait]
impl LockGuard for OwnedMutexGuard<()> {
    async fn renew(&self, _ttl: Duration) -> Result<bool, StoreError> {
        Ok(true)
    }

    async fn release(self: Box<Self>) -> Result<bool, StoreError> {
        Ok(true)
    }
}
