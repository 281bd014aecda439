//! 256 locks that all keys share.

use std::{
    hash::{BuildHasher, RandomState},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use tokio::sync::Mutex;

use super::{DistributedLock, LockGuard, in_process::acquire};
use crate::error::StoreError;

const STRIPES: usize = 256;

/// 256 locks in the memory of this process, shared by all keys.
///
/// This type needs the same memory for any number of keys. But two keys can share a lock, and then
/// only one of them can be held at a time. If an owner needs two keys at a time, use
/// [`InProcessLock`](super::InProcessLock). With a `StripedLock` the owner could deadlock with
/// itself.
///
/// Each process assigns the keys to the locks at random. So a client cannot choose keys that block
/// the keys of other clients. The `ttl` has no effect. Clones share their locks.
///
/// ```
/// use idempotent_runtime::lock::{DistributedLock, StripedLock};
/// use std::time::Duration;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let lock = StripedLock::new();
/// let ttl = Duration::from_secs(30);
/// let guard = lock.try_acquire("order-1", ttl, Duration::ZERO).await?;
/// assert!(guard.is_some());
/// assert!(
///     lock.try_acquire("order-1", ttl, Duration::ZERO)
///         .await?
///         .is_none()
/// );
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct StripedLock {
    stripes: Arc<[Arc<Mutex<()>>]>,
    hasher: RandomState,
}

impl StripedLock {
    /// Creates 256 unlocked stripes.
    #[must_use]
    pub fn new() -> Self {
        Self {
            stripes: (0..STRIPES).map(|_| Arc::default()).collect(),
            hasher: RandomState::new(),
        }
    }
}

impl Default for StripedLock {
    fn default() -> Self {
        Self::new()
    }
}

#[async_trait]
impl DistributedLock for StripedLock {
    async fn try_acquire(
        &self,
        key: &str,
        _ttl: Duration,
        wait: Duration,
    ) -> Result<Option<Box<dyn LockGuard>>, StoreError> {
        let [stripe, ..] = self.hasher.hash_one(key).to_le_bytes();
        // The index is always valid, because there are 256 locks and a byte has 256 values.
        let lock = Arc::clone(&self.stripes[usize::from(stripe)]);
        Ok(acquire(lock, wait).await)
    }
}
