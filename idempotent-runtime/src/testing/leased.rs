//! A store for tests with several replicas. It is in memory, and its claims have a lease as on a
//! server.

use std::{collections::HashMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use parking_lot::Mutex;

use crate::{
    clock::{self, Instant},
    record::Token,
    storage_key::StorageKey,
    store::{self, Entry, Put, Store, StoreError},
};

/// A store in memory that behaves like a store on a server: its claims have a lease. To test
/// several replicas of a service, give each runtime a clone of one `LeasedStore`.
///
/// It uses the clock of Tokio, which a test can pause. It never removes expired entries, so do not
/// use it in a service. To make it fail, wrap it in a [`Faulty`](super::Faulty).
///
/// ```
/// use idempotent_runtime::{Caller, IdempotencyRuntime, testing::LeasedStore};
///
/// let store = LeasedStore::new();
/// let replica = || {
///     let builder = IdempotencyRuntime::builder().caller(Caller::shared());
///     builder.store(store.clone()).build()
/// };
/// let (one, two) = (replica()?, replica()?);
/// # drop((one, two));
/// # Ok::<(), idempotent_runtime::Error>(())
/// ```
#[derive(Debug, Clone, Default)]
pub struct LeasedStore {
    entries: Arc<Mutex<HashMap<StorageKey, StoredEntry>>>,
}

/// An entry, when it was written, and its lifetime.
type StoredEntry = (Entry, Instant, Duration);

/// Returns the entry with the rest of its lease, or `None` if it has expired.
fn read((entry, written, lifetime): &StoredEntry) -> Option<Entry> {
    let age = written.elapsed();
    let mut entry = entry.clone();
    if let Entry::Claim(claim) = &mut entry {
        claim.lease = claim.lease.saturating_sub(age);
    }
    (age < *lifetime).then_some(entry)
}

impl LeasedStore {
    /// An empty store.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Removes everything, like a server that restarts without its data.
    pub fn clear(&self) {
        self.entries.lock().clear();
    }
}

#[async_trait]
impl Store for LeasedStore {
    async fn get(&self, key: &StorageKey) -> store::Result<Option<Entry>> {
        Ok(self.entries.lock().get(key).and_then(read))
    }

    async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> store::Result<Put> {
        let mut entries = self.entries.lock();
        let replaced = match entries.get(key).and_then(read) {
            Some(stored) if !entry.may_replace(&stored) => return Ok(Put::Refused { stored }),
            stored => stored.map(|claim| claim.token()),
        };
        entries.insert(*key, (entry, clock::now(), lifetime));
        Ok(Put::Written { replaced })
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>, StoreError> {
        let mut entries = self.entries.lock();
        let stored = entries.get(key).and_then(read);
        if matches!(&stored, Some(Entry::Claim(claim)) if claim.token == token) {
            entries.remove(key);
        }
        Ok(stored)
    }

    async fn swap(&self, key: &StorageKey, new: Entry, lifetime: Duration) -> store::Result<bool> {
        let mut entries = self.entries.lock();
        let stored = entries.get(key).and_then(read);
        let is_own = stored.is_some_and(|stored| stored.token() == new.token());
        if is_own {
            entries.insert(*key, (new, clock::now(), lifetime));
        }
        Ok(is_own)
    }
}
