//! A store in the memory of this process.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use async_trait::async_trait;
use hashbrown::HashMap;
use hashlink::LinkedHashMap;
use parking_lot::{Mutex, MutexGuard};
use tokio::task;

use super::{Claim, Entry, Put, Record, StorageKey, Store, StoreError, Token};
use crate::{
    clock::{self, Instant},
    metrics::{self, RouteMetrics},
    store,
};

/// The entries are spread over this many maps. Each map has its own lock, so requests with
/// different keys rarely wait for each other.
const SHARDS: usize = 16;
const DEFAULT_MAX_BYTES: usize = 256 << 20;
/// A smaller `max_bytes` is probably a mistake and causes a warning.
const MIN_USEFUL_BYTES: usize = 16 << 10;
/// The measured size of a record without its headers and its body, in bytes.
const RECORD_OVERHEAD: usize = 350;
/// The measured size of a header without its name and its value, in bytes.
const HEADER_OVERHEAD: usize = 80;
/// Each write also removes up to this many expired records. The limit keeps writes fast.
const MAX_EXPIRED_PER_WRITE: usize = 2;

/// Keeps claims and records in the memory of this process. All clones share the same entries.
///
/// The records are lost when the process ends. A full store removes old records or refuses requests
/// with new keys: see [`when_full`](Self::when_full). The store never removes the claim of a
/// running handler.
///
/// ```
/// use idempotent_runtime::{MemoryStore, store::WhenFull};
///
/// let store = MemoryStore::new()
///     .max_bytes(64 << 20)
///     .when_full(WhenFull::Refuse);
/// assert!(store.is_empty());
/// ```
#[derive(Clone)]
pub struct MemoryStore {
    shards: Arc<[Mutex<Shard>; SHARDS]>,
    /// The memory that all records need.
    stored_bytes: Arc<AtomicUsize>,
    max_bytes: usize,
    when_full: WhenFull,
}

/// What a [`MemoryStore`] does when its records need more than
/// [`max_bytes`](MemoryStore::max_bytes).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum WhenFull {
    /// The oldest records are removed before their retention is over. If a client retries a request
    /// whose record was removed, the handler runs again. The metric `idempotency.evicted` counts
    /// the removed records, and `idempotency.effective_retention` shows how old they were.
    ///
    /// A record that needs more than half of `max_bytes` is stored without its response. A retry is
    /// then refused, and the handler does not run.
    #[default]
    Evict,
    /// Requests with new keys get a 503 until records have expired, even with
    /// `on_store_failure = "open"`.
    ///
    /// The responses of requests that are already running are still stored, until the store is an
    /// eighth larger than `max_bytes`. After that, new records are stored without their response. A
    /// retry is then refused, and the handler does not run.
    Refuse,
}

impl MemoryStore {
    /// A store of at most 256 MiB that removes the oldest records when it is full.
    #[must_use]
    pub fn new() -> Self {
        Self {
            shards: Arc::default(),
            stored_bytes: Arc::default(),
            max_bytes: DEFAULT_MAX_BYTES,
            when_full: WhenFull::Evict,
        }
    }

    /// The memory for all records, in bytes. Default 256 MiB. The real use of memory may be 10 %
    /// higher.
    #[must_use]
    pub fn max_bytes(mut self, bytes: usize) -> Self {
        if bytes < MIN_USEFUL_BYTES {
            tracing::warn!(
                "`max_bytes` of the memory store is only {bytes} bytes, so it has no room for records and retries run \
                 again: raise `max_bytes`"
            );
        }
        // No store can need more than half of the address space. With a larger limit, a later
        // addition could overflow.
        self.max_bytes = bytes.min(usize::MAX / 2);
        self
    }

    /// What happens when the store is full. Default [`WhenFull::Evict`].
    #[must_use]
    pub fn when_full(mut self, when_full: WhenFull) -> Self {
        self.when_full = when_full;
        self
    }

    /// The number of claims and records. An expired record is counted until it is removed, which
    /// can take a minute.
    #[must_use]
    pub fn len(&self) -> usize {
        let shards = self.shards.iter().map(Mutex::lock);
        shards
            .map(|shard| shard.claims.len() + shard.records.len())
            .sum()
    }

    /// True if there are neither claims nor records.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The number of claims. Each claim belongs to a running request.
    #[must_use]
    pub fn in_progress(&self) -> usize {
        let shards = self.shards.iter().map(Mutex::lock);
        shards.map(|shard| shard.claims.len()).sum()
    }

    /// How many bytes of memory all records need.
    #[must_use]
    pub fn stored_bytes(&self) -> usize {
        self.stored_bytes.load(Relaxed)
    }

    #[expect(
        clippy::indexing_slicing,
        reason = "the index is always less than SHARDS"
    )]
    fn shard(&self, key: &StorageKey) -> MutexGuard<'_, Shard> {
        // A key is a digest, so the values of its last byte are evenly distributed.
        let [.., last] = *key.as_bytes();
        self.shards[usize::from(last) % SHARDS].lock()
    }

    fn is_full(&self) -> bool {
        self.stored_bytes() > self.max_bytes
    }

    /// If there is no room for the response, returns a record without it. Then a retry gets a 409,
    /// and the handler does not run.
    fn fit(&self, record: Arc<Record>) -> Arc<Record> {
        let room = match self.when_full {
            WhenFull::Evict => self.max_bytes / 2,
            WhenFull::Refuse => {
                (self.max_bytes + self.max_bytes / 8).saturating_sub(self.stored_bytes())
            }
        };
        if size(&record) <= room {
            return record;
        }
        RouteMetrics::unknown().unreplayable("too_large");
        Arc::new(record.without_response())
    }

    /// Removes the oldest records while the store is full. With [`WhenFull::Refuse`], removes only
    /// expired records.
    fn make_room(&self, now: Instant) {
        while self.is_full() {
            let oldest = self.shards.iter().filter_map(|shard| {
                let written = shard.lock().records.front()?.1.written;
                Some((written, shard))
            });
            let Some((_, shard)) = oldest.min_by_key(|(written, _)| *written) else {
                return;
            };
            let mut shard = shard.lock();
            if let Some((_, oldest)) = shard.records.front()
                && !oldest.is_expired(now)
            {
                if self.when_full == WhenFull::Refuse {
                    return;
                }
                metrics::evicted(1);
                metrics::effective_retention(now.saturating_duration_since(oldest.written));
            }
            self.remove_oldest(&mut shard);
        }
    }

    fn remove_oldest(&self, shard: &mut Shard) {
        if let Some((_, oldest)) = shard.records.pop_front() {
            self.stored_bytes.fetch_sub(size(&oldest.record), Relaxed);
        }
    }
}

impl Default for MemoryStore {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for MemoryStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryStore")
            .field("max_bytes", &self.max_bytes)
            .field("stored_bytes", &self.stored_bytes)
            .finish_non_exhaustive()
    }
}

#[async_trait]
impl Store for MemoryStore {
    async fn get(&self, key: &StorageKey) -> store::Result<Option<Entry>> {
        Ok(self.shard(key).read(key, clock::now()))
    }

    async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> store::Result<Put> {
        let now = clock::now();
        self.make_room(now);
        let mut shard = self.shard(key);
        let replaced = match shard.read(key, now) {
            Some(stored) if !entry.may_replace(&stored) => return Ok(Put::Refused { stored }),
            stored => stored.map(|claim| claim.token()),
        };
        match entry {
            Entry::Claim(claim) => {
                if replaced.is_none() && self.when_full == WhenFull::Refuse && self.is_full() {
                    return Err(StoreError::full(
                        "the memory store is full: raise `max_bytes`, shorten the retention, or choose `WhenFull::Evict`",
                    ));
                }
                // A claim in memory disappears when the process dies. So its lease never needs to
                // expire.
                let lease = Duration::MAX;
                shard.claims.insert(*key, Claim { lease, ..claim });
            }
            Entry::Record { token, record } => {
                shard.claims.remove(key);
                for _ in 0..MAX_EXPIRED_PER_WRITE {
                    let oldest = shard.records.front();
                    if oldest.is_some_and(|(_, oldest)| oldest.is_expired(now)) {
                        self.remove_oldest(&mut shard);
                    }
                }
                let record = self.fit(record);
                self.stored_bytes.fetch_add(size(&record), Relaxed);
                let stored = StoredRecord {
                    token,
                    record,
                    written: now,
                    lifetime,
                };
                if let Some(expired) = shard.records.insert(*key, stored) {
                    self.stored_bytes.fetch_sub(size(&expired.record), Relaxed);
                }
                drop(shard);
                self.make_room(now);
            }
        }
        Ok(Put::Written { replaced })
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>, StoreError> {
        let mut shard = self.shard(key);
        let stored = shard.read(key, clock::now());
        if matches!(&stored, Some(Entry::Claim(claim)) if claim.token == token) {
            shard.claims.remove(key);
        }
        Ok(stored)
    }

    async fn swap(&self, key: &StorageKey, new: Entry, lifetime: Duration) -> store::Result<bool> {
        let (now, mut shard) = (clock::now(), self.shard(key));
        let stored = shard
            .read(key, now)
            .filter(|stored| stored.token() == new.token());
        let (Some(Entry::Record { record: old, .. }), Entry::Record { record, .. }) = (stored, new)
        else {
            return Ok(false);
        };
        self.stored_bytes.fetch_add(size(&record), Relaxed);
        self.stored_bytes.fetch_sub(size(&old), Relaxed);
        if let Some(stored) = shard.records.get_mut(key) {
            let age = now.saturating_duration_since(stored.written);
            (stored.record, stored.lifetime) = (record, age + lifetime);
        }
        Ok(true)
    }

    async fn purge(&self) -> Result<u64, StoreError> {
        let mut purged = 0;
        for shard in &*self.shards {
            let now = clock::now();
            shard.lock().records.retain(|_, stored| {
                let is_expired = stored.is_expired(now);
                if is_expired {
                    purged += 1;
                    self.stored_bytes.fetch_sub(size(&stored.record), Relaxed);
                }
                !is_expired
            });
            shard.lock().claims.shrink_to_fit();
            shard.lock().records.shrink_to_fit();
            task::yield_now().await;
        }
        metrics::stored_bytes(self.stored_bytes());
        Ok(purged)
    }

    fn is_in_process(&self) -> bool {
        true
    }
}

/// One of the `SHARDS` parts of the store. Each key belongs to one part.
#[derive(Default)]
struct Shard {
    claims: HashMap<StorageKey, Claim>,
    /// The oldest record comes first.
    records: LinkedHashMap<StorageKey, StoredRecord>,
}

struct StoredRecord {
    token: Token,
    record: Arc<Record>,
    /// When the key got its first record. The records are sorted by this time, so it stays the same
    /// if [`Store::swap`] replaces the record.
    written: Instant,
    /// Counts from `written`.
    lifetime: Duration,
}

impl StoredRecord {
    fn is_expired(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.written) >= self.lifetime
    }
}

impl Shard {
    /// The entry under a key, unless it has expired.
    fn read(&self, key: &StorageKey, now: Instant) -> Option<Entry> {
        if let Some(stored) = self.records.get(key)
            && !stored.is_expired(now)
        {
            return Some(Entry::Record {
                token: stored.token,
                record: Arc::clone(&stored.record),
            });
        }
        self.claims.get(key).copied().map(Entry::Claim)
    }
}

/// The memory that a record needs, in bytes.
fn size(record: &Record) -> usize {
    RECORD_OVERHEAD + record.headers.len() * HEADER_OVERHEAD + record.response_bytes()
}
