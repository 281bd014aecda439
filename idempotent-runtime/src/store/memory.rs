//! A store in the memory of this process.

use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use async_trait::async_trait;
use hashbrown::HashMap;
use hashlink::{LinkedHashMap, LinkedHashSet};
use parking_lot::{Mutex, MutexGuard};
use tokio::task;

use super::{
    AgeRange, CallerId, Claim, Entry, EntryVersion, JournalEntry, JournalList, JournalStats,
    Journals, ListPosition, Put, Record, StorageKey, Store, StoreError, Swap, Token,
};
use crate::{
    clock::{self, Instant, StoreClock, UnixMillis},
    error::Error,
    key::Namespace,
    settings::{RETENTION_BOUNDS, at_least},
    store,
    telemetry::metrics::{self, RouteMetrics},
};

/// The entries are spread over this many maps. Each map has its own lock, so requests with
/// different keys rarely wait for each other.
const SHARDS: usize = 16;
const DEFAULT_MAX_BYTES: usize = 256 << 20;
/// A smaller store has hardly any room for records, so retries would run again.
const MIN_BYTES: usize = 16 << 10;
/// The measured size of a record without its headers and its body, in bytes.
const RECORD_OVERHEAD: usize = 350;
/// The measured size of a header without its name and its value, in bytes.
const HEADER_OVERHEAD: usize = 80;
/// A full store drops the responses of records above this size before it evicts a record.
const LARGE_RECORD_BYTES: usize = 4 << 10;
/// [`WhenFull::EvictOld`] keeps each record for the shortest retention that a runtime allows.
const MIN_EVICTION_AGE: Duration = *RETENTION_BOUNDS.start();
/// A full store logs what it discards at most once in this time.
const LOG_INTERVAL: Duration = Duration::from_mins(1);
/// Each write also removes up to this many expired records. The limit keeps writes fast.
const MAX_EXPIRED_PER_WRITE: usize = 2;

/// Keeps claims and records in the memory of this process. All clones share the same entries.
///
/// The records are lost when the process ends. A full store evicts old records, and otherwise
/// rejects requests with new keys: see [`when_full`](Self::when_full). The store never evicts the
/// claim of a running handler.
///
/// Journals (the saved progress of workflows) are never evicted either, and neither are the records
/// that replace them when their workflows end. Once they use half of
/// [`max_bytes`](Self::try_max_bytes), the first [step](crate::workflow::Steps) of a new workflow
/// fails.
///
/// ```
/// use idempotent_runtime::{MemoryStore, store::WhenFull};
///
/// let store = MemoryStore::new()
///     .try_max_bytes(64 << 20)?
///     .when_full(WhenFull::Reject);
/// assert!(store.is_empty());
/// # Ok::<(), idempotent_runtime::Error>(())
/// ```
#[derive(Clone)]
pub struct MemoryStore {
    shards: Arc<[Mutex<Shard>; SHARDS]>,
    /// The memory that all records need.
    stored_bytes: Arc<AtomicUsize>,
    /// The part of `stored_bytes` that cannot be evicted.
    pinned_bytes: Arc<AtomicUsize>,
    /// The part of `stored_bytes` that the records in [`Shard::large`] need.
    large_bytes: Arc<AtomicUsize>,
    /// When the store last logged that it is full.
    logged_at: Arc<Mutex<Option<Instant>>>,
    clock: StoreClock,
    namespace: Option<Namespace>,
    max_bytes: usize,
    when_full: WhenFull,
}

/// What a [`MemoryStore`] does when its records need more than
/// [`max_bytes`](MemoryStore::try_max_bytes).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub enum WhenFull {
    /// Like [`Evict`](Self::Evict), but only records that are older than an hour are evicted, so a
    /// flood of requests cannot make a recent request run again. If there are none, the store acts as
    /// with [`Reject`](Self::Reject). A flood can therefore block new keys for up to an hour.
    #[default]
    EvictOld,
    /// The oldest records are evicted before their retention expires, however recent they are. If a
    /// client retries a request whose record was evicted, the handler runs again. The store logs a
    /// warning, the metric `idempotency.evicted` counts the evicted records, and
    /// `idempotency.effective_retention` shows how old they were.
    ///
    /// Records above 4 KiB get at most half of a full store, so a few large responses cannot evict
    /// all other records. If large records need more room than that, the store drops the responses
    /// of the oldest ones, but keeps their keys. A retry of such a request gets a 409, and the
    /// handler does not run. The metric `idempotency.unreplayable` counts these responses with the
    /// reason `full`. With encryption, the retry gets a 503 instead.
    Evict,
    /// Requests with new keys get a 503 until records have expired, even with
    /// `on_store_failure = "open"`.
    ///
    /// The responses of requests that are already running are still stored, until the store is an
    /// eighth larger than `max_bytes`. After that, new records are stored without their response. A
    /// retry is then rejected, and the handler does not run.
    Reject,
}

impl MemoryStore {
    /// Creates a store of at most 256 MiB, with the policy [`WhenFull::EvictOld`].
    #[must_use]
    pub fn new() -> Self {
        Self {
            shards: Arc::default(),
            stored_bytes: Arc::default(),
            pinned_bytes: Arc::default(),
            large_bytes: Arc::default(),
            logged_at: Arc::default(),
            clock: StoreClock::default(),
            namespace: None,
            max_bytes: DEFAULT_MAX_BYTES,
            when_full: WhenFull::default(),
        }
    }

    /// Like [`new`](Self::new), for a service that shares an account at a provider with other
    /// services. The keys that workflow [steps](crate::workflow::Steps) send to the provider depend
    /// on the `namespace`, so give each service a different one.
    ///
    /// # Errors
    ///
    /// [`Configuration`](crate::ErrorKind::Configuration): the namespace does not have 1 to 64
    /// characters of printable ASCII without spaces and braces.
    pub fn with_namespace(namespace: &str) -> Result<Self, Error> {
        Ok(Self {
            namespace: Some(Namespace::new(namespace)?),
            ..Self::new()
        })
    }

    /// Sets the memory limit for all records, in bytes. Default: 256 MiB. Actual memory use may be
    /// 10 % higher.
    ///
    /// # Errors
    ///
    /// [`Configuration`](crate::ErrorKind::Configuration) if the limit is below 16 KiB.
    pub fn try_max_bytes(mut self, bytes: usize) -> Result<Self, Error> {
        self.max_bytes = at_least("MemoryStore::try_max_bytes", bytes, &MIN_BYTES)?;
        Ok(self)
    }

    /// Sets the policy for a full store. Default: [`WhenFull::EvictOld`].
    #[must_use]
    pub fn when_full(mut self, when_full: WhenFull) -> Self {
        self.when_full = when_full;
        self
    }

    /// Returns the number of entries. An expired record is counted until it is removed, which
    /// can take a minute.
    #[must_use]
    pub fn len(&self) -> usize {
        let shards = self.shards.iter().map(Mutex::lock);
        shards
            .map(|shard| shard.claims.len() + shard.records.len() + shard.pinned.len())
            .sum()
    }

    /// Returns `true` if there are no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of claims. Each claim belongs to a running request.
    #[must_use]
    pub fn in_progress(&self) -> usize {
        let shards = self.shards.iter().map(Mutex::lock);
        shards.map(|shard| shard.claims.len()).sum()
    }

    /// Returns the memory use of all records, in bytes.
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
        let max_overfull_bytes = self.max_bytes.saturating_add(self.max_bytes / 8);
        let room_left = max_overfull_bytes.saturating_sub(self.stored_bytes());
        let room = match self.when_full {
            WhenFull::EvictOld => room_left.min(self.room_for_large_records()),
            WhenFull::Evict => self.room_for_large_records(),
            WhenFull::Reject => room_left,
        };
        fit_into(room, record)
    }

    fn room_for_large_records(&self) -> usize {
        self.max_bytes
            .saturating_sub(self.pinned_bytes.load(Relaxed))
            / 2
    }

    /// Drops the oldest large response if large records use more than their room. Returns false if
    /// they do not.
    fn drop_large_response(&self) -> bool {
        if self.large_bytes.load(Relaxed) <= self.room_for_large_records() {
            return false;
        }
        let oldest = self.shards.iter().filter_map(|shard| {
            let locked = shard.lock();
            Some((locked.records.get(locked.large.front()?)?.written, shard))
        });
        let Some((_, shard)) = oldest.min_by_key(|(written, _)| *written) else {
            return false;
        };
        let mut shard = shard.lock();
        if let Some(key) = shard.large.pop_front()
            && let Some(stored) = shard.records.get_mut(&key)
        {
            let bytes = size(&stored.record);
            stored.record = without_response(&stored.record);
            self.large_bytes.fetch_sub(bytes, Relaxed);
            self.stored_bytes
                .fetch_sub(bytes - size(&stored.record), Relaxed);
        }
        true
    }

    /// Removes what the policy allows, oldest first, while the store is full. Returns false if new
    /// keys must be rejected.
    fn make_room(&self, now: Instant) -> bool {
        while self.is_full() {
            if self.when_full != WhenFull::Reject && self.drop_large_response() {
                self.log_full(now);
                continue;
            }
            let removable = self.shards.iter().filter_map(|shard| {
                let written = self.removable_record(&shard.lock(), now)?.written;
                Some((written, shard))
            });
            let Some((_, shard)) = removable.min_by_key(|(written, _)| *written) else {
                return self.when_full == WhenFull::Evict;
            };
            let mut shard = shard.lock();
            // Another thread may have removed that record.
            let Some(oldest) = self.removable_record(&shard, now) else {
                continue;
            };
            let evicted_age = (!oldest.is_expired(now)).then(|| oldest.age(now));
            self.remove_oldest(&mut shard);
            drop(shard);
            if let Some(age) = evicted_age {
                metrics::evicted(1);
                metrics::effective_retention(age);
                self.log_full(now);
            }
        }
        true
    }

    /// The oldest record of the shard, if a full store may remove it.
    fn removable_record<'a>(&self, shard: &'a Shard, now: Instant) -> Option<&'a StoredRecord> {
        let (_, oldest) = shard.records.front()?;
        let may_evict = match self.when_full {
            WhenFull::EvictOld => oldest.age(now) >= MIN_EVICTION_AGE,
            WhenFull::Evict => true,
            WhenFull::Reject => false,
        };
        (may_evict || oldest.is_expired(now)).then_some(oldest)
    }

    fn log_full(&self, now: Instant) {
        let mut logged_at = self.logged_at.lock();
        if logged_at.is_none_or(|logged_at| now >= logged_at + LOG_INTERVAL) {
            *logged_at = Some(now);
            drop(logged_at);
            tracing::warn!(
                "the memory store is full, so it discards large responses and old records before \
                 their retention ends. A retry then gets a 409 or runs again: raise `max_bytes` \
                 with `MemoryStore::try_max_bytes`, or use a store on a server"
            );
        }
    }

    /// The entry under a key, unless it has expired.
    fn read(&self, shard: &Shard, key: &StorageKey, now: Instant) -> Option<Entry> {
        if let Some(stored) = shard.records.get(key)
            && !stored.is_expired(now)
        {
            return Some(Entry::Record {
                token: stored.token,
                record: Arc::clone(&stored.record),
            });
        }
        if let Some(pinned) = shard.pinned.get(key)
            && !pinned.is_expired(now)
        {
            let mut entry = pinned.entry.clone();
            if let Entry::Journal(journal) = &mut entry {
                journal.read_at = self.time();
            }
            return Some(entry);
        }
        shard.claims.get(key).copied().map(Entry::Claim)
    }

    /// The monotonic clock stops while the machine is suspended, but provider keys still expire.
    fn time(&self) -> UnixMillis {
        self.clock.now().max(clock::unix_millis())
    }

    /// Fails if `new` begins work for which there is no room. The outcome of work that has already
    /// begun is always accepted.
    fn check_room(&self, new: &Entry, stored: Option<&Entry>, has_room: bool) -> store::Result<()> {
        let has_no_room_for_journals =
            !has_room || self.pinned_bytes.load(Relaxed) > self.max_bytes / 2;
        match (new, stored) {
            (_, Some(Entry::Journal(stored))) if stored.state.is_open() => Ok(()),
            (Entry::Claim(_), None) if !has_room => Err(StoreError::full(
                "the memory store is full: raise `max_bytes` with `MemoryStore::try_max_bytes`, or \
                 use a store on a server",
            )),
            (Entry::Journal(new), _) if has_no_room_for_journals && new.state.is_open() => {
                Err(StoreError::full(
                    "the memory store has no room for another journal: raise `max_bytes`, or use a \
                     store on a server",
                ))
            }
            _ => Ok(()),
        }
    }

    /// Writes an entry under a key that [`delete`](Self::delete) has freed.
    fn insert(
        &self,
        shard: &mut Shard,
        key: StorageKey,
        entry: Entry,
        now: Instant,
        lifetime: Duration,
    ) {
        match entry {
            Entry::Claim(claim) => {
                // A claim in memory disappears when the process dies. So its lease never needs to
                // expire.
                let lease = Duration::MAX;
                shard.claims.insert(key, Claim { lease, ..claim });
            }
            Entry::Journal(_) => self.pin(shard, key, entry, lifetime),
            Entry::Record { token, record } => {
                for _ in 0..MAX_EXPIRED_PER_WRITE {
                    let oldest = shard.records.front();
                    if oldest.is_some_and(|(_, oldest)| oldest.is_expired(now)) {
                        self.remove_oldest(shard);
                    }
                }
                let record = self.fit(record);
                let bytes = size(&record);
                self.stored_bytes.fetch_add(bytes, Relaxed);
                if bytes > LARGE_RECORD_BYTES {
                    shard.large.insert(key);
                    self.large_bytes.fetch_add(bytes, Relaxed);
                }
                shard.records.insert(
                    key,
                    StoredRecord {
                        token,
                        record,
                        written: now,
                        lifetime,
                    },
                );
            }
        }
    }

    /// Like [`insert`](Self::insert), for an entry that must not be evicted.
    fn pin(&self, shard: &mut Shard, key: StorageKey, mut entry: Entry, lifetime: Duration) {
        let bytes = match &mut entry {
            Entry::Claim(_) => 0,
            Entry::Journal(journal) => {
                shard.list(key, journal);
                RECORD_OVERHEAD + journal.content.len()
            }
            Entry::Record { record, .. } => {
                // A quarter of the store is kept for the records of requests without a workflow.
                let room = (self.max_bytes / 4 * 3).saturating_sub(self.pinned_bytes.load(Relaxed));
                *record = fit_into(room, Arc::clone(record));
                size(record)
            }
        };
        self.stored_bytes.fetch_add(bytes, Relaxed);
        self.pinned_bytes.fetch_add(bytes, Relaxed);
        let expires = clock::now().checked_add(lifetime);
        shard.pinned.insert(
            key,
            PinnedEntry {
                entry,
                bytes,
                expires,
            },
        );
    }

    fn delete(&self, shard: &mut Shard, key: &StorageKey) {
        if shard.claims.remove(key).is_some() {
            return;
        }
        if let Some(stored) = shard.records.remove(key) {
            self.uncount_record(&mut shard.large, key, &stored);
        } else if let Some(pinned) = shard.pinned.remove(key) {
            self.uncount_pinned(&pinned);
            if let Entry::Journal(journal) = pinned.entry {
                shard.unlist(*key, &journal);
            }
        }
    }

    fn uncount_pinned(&self, pinned: &PinnedEntry) {
        self.stored_bytes.fetch_sub(pinned.bytes, Relaxed);
        self.pinned_bytes.fetch_sub(pinned.bytes, Relaxed);
    }

    fn uncount_record(
        &self,
        large: &mut LinkedHashSet<StorageKey>,
        key: &StorageKey,
        stored: &StoredRecord,
    ) {
        let bytes = size(&stored.record);
        self.stored_bytes.fetch_sub(bytes, Relaxed);
        if large.remove(key) {
            self.large_bytes.fetch_sub(bytes, Relaxed);
        }
    }

    /// Returns the number of expired entries that it has removed.
    fn purge_shard(&self, shard: &mut Shard) -> u64 {
        let now = clock::now();
        let mut purged = 0;
        shard.records.retain(|key, stored| {
            let is_expired = stored.is_expired(now);
            if is_expired {
                purged += 1;
                self.uncount_record(&mut shard.large, key, stored);
            }
            !is_expired
        });
        for (_, expired) in shard.pinned.extract_if(|_, pinned| pinned.is_expired(now)) {
            purged += 1;
            self.uncount_pinned(&expired);
        }
        shard.pinned.shrink_to_fit();
        shard.claims.shrink_to_fit();
        shard.records.shrink_to_fit();
        shard.large.shrink_to_fit();
        purged
    }

    fn remove_oldest(&self, shard: &mut Shard) {
        if let Some((key, oldest)) = shard.records.pop_front() {
            self.uncount_record(&mut shard.large, &key, &oldest);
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
        Ok(self.read(&self.shard(key), key, clock::now()))
    }

    async fn put(
        &self,
        key: &StorageKey,
        mut entry: Entry,
        lifetime: Duration,
    ) -> store::Result<Put> {
        let now = clock::now();
        let has_room = self.make_room(now);
        let mut shard = self.shard(key);
        let stored = match self.read(&shard, key, now) {
            Some(stored) if !entry.may_replace(&stored) => return Ok(Put::Rejected { stored }),
            stored => stored,
        };
        self.check_room(&entry, stored.as_ref(), has_room)?;
        if let Entry::Journal(journal) = &mut entry {
            journal.stamp(self.time());
        }
        self.delete(&mut shard, key);
        self.insert(&mut shard, *key, entry, now, lifetime);
        drop(shard);
        self.make_room(now);
        Ok(Put::Written {
            replaced: stored.map(|claim| claim.token()),
        })
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>, StoreError> {
        let mut shard = self.shard(key);
        let stored = self.read(&shard, key, clock::now());
        if matches!(&stored, Some(Entry::Claim(claim)) if claim.token == token) {
            shard.claims.remove(key);
        }
        Ok(stored)
    }

    fn journals(&self) -> Option<&dyn Journals> {
        Some(self)
    }

    async fn purge(&self) -> Result<u64, StoreError> {
        let mut purged = 0;
        for shard in &*self.shards {
            purged += self.purge_shard(&mut shard.lock());
            task::yield_now().await;
        }
        metrics::stored_bytes(self.stored_bytes());
        Ok(purged)
    }

    fn is_in_process(&self) -> bool {
        true
    }
}

#[async_trait]
impl Journals for MemoryStore {
    async fn swap(
        &self,
        key: &StorageKey,
        expected: EntryVersion,
        new: Option<Entry>,
        lifetime: Duration,
    ) -> store::Result<Swap> {
        let now = clock::now();
        let has_room = self.make_room(now);
        let mut shard = self.shard(key);
        let stored = self.read(&shard, key, now);
        if stored.as_ref().map(Entry::version) != Some(expected) {
            return Ok(Swap::Rejected { stored });
        }
        let at = self.time();
        let Some(mut new) = new else {
            self.delete(&mut shard, key);
            return Ok(Swap::Written { at });
        };
        self.check_room(&new, stored.as_ref(), has_room)?;
        if let Entry::Journal(journal) = &mut new {
            journal.stamp(at);
        }
        self.delete(&mut shard, key);
        if matches!(&new, Entry::Record { record, .. } if record.journal.is_some()) {
            self.pin(&mut shard, *key, new, lifetime);
        } else {
            self.insert(&mut shard, *key, new, now, lifetime);
        }
        drop(shard);
        self.make_room(now);
        Ok(Swap::Written { at })
    }

    async fn list(
        &self,
        list: JournalList,
        after: ListPosition,
        limit: usize,
    ) -> store::Result<Vec<(StorageKey, JournalEntry)>> {
        // All shards are locked, so that no journal closes between the two passes.
        let shards: Vec<_> = self.shards.iter().map(Mutex::lock).collect();
        let mut positions = Vec::new();
        for shard in &shards {
            let later = shard.positions(list, Bound::Excluded(after));
            positions.extend(later.take(limit).map(|position| (position, shard)));
        }
        positions.sort_by_key(|(position, _)| *position);
        let mut journals = Vec::new();
        for (position, shard) in positions.into_iter().take(limit) {
            if let Some(Entry::Journal(journal)) = self.read(shard, &position.key, clock::now()) {
                journals.push((position.key, *journal));
            }
        }
        Ok(journals)
    }

    async fn list_due(
        &self,
        workflow: &str,
        _: AgeRange,
        after: ListPosition,
        limit: usize,
    ) -> store::Result<Vec<ListPosition>> {
        let now = self.time();
        let mut due = Vec::new();
        for shard in &*self.shards {
            if let Some(due_times) = shard.lock().due_times.get(workflow) {
                let later = due_times.range((Bound::Excluded(after), Bound::Unbounded));
                due.extend(later.take_while(|due| due.time <= now).take(limit));
            }
        }
        due.sort_unstable();
        due.truncate(limit);
        Ok(due)
    }

    async fn count_open(&self, caller: CallerId) -> store::Result<usize> {
        let shards = self.shards.iter().map(Mutex::lock);
        Ok(shards
            .filter_map(|shard| shard.open_by_caller.get(&caller).copied())
            .sum())
    }

    async fn stats(&self) -> store::Result<JournalStats> {
        let now = self.time();
        let mut stats = JournalStats::default();
        for shard in &*self.shards {
            let shard = shard.lock();
            for position in shard.positions(JournalList::Open, Bound::Unbounded) {
                if let Some(pinned) = shard.pinned.get(&position.key)
                    && let Entry::Journal(journal) = &pinned.entry
                {
                    journal.add_to(&mut stats, now);
                }
            }
        }
        Ok(stats)
    }

    fn namespace(&self) -> &str {
        self.namespace.as_ref().map_or("", Namespace::as_str)
    }

    fn sql_store(&self) -> Option<&dyn Any> {
        None
    }
}

/// One of the `SHARDS` parts of the store. Each key belongs to one part.
#[derive(Default)]
struct Shard {
    claims: HashMap<StorageKey, Claim>,
    /// The oldest record comes first.
    records: LinkedHashMap<StorageKey, StoredRecord>,
    /// The records above `LARGE_RECORD_BYTES` that still have their response, oldest first.
    large: LinkedHashSet<StorageKey>,
    /// Journals, and the records that have closed them. They are never evicted.
    pinned: HashMap<StorageKey, PinnedEntry>,
    lists: BTreeMap<JournalList, BTreeSet<ListPosition>>,
    open_by_caller: BTreeMap<CallerId, usize>,
    /// The due times of each workflow.
    due_times: BTreeMap<String, BTreeSet<ListPosition>>,
}

struct PinnedEntry {
    entry: Entry,
    bytes: usize,
    /// `None` for an open journal.
    expires: Option<Instant>,
}

impl PinnedEntry {
    fn is_expired(&self, now: Instant) -> bool {
        self.expires.is_some_and(|expires| expires <= now)
    }
}

struct StoredRecord {
    token: Token,
    record: Arc<Record>,
    written: Instant,
    /// Counts from `written`.
    lifetime: Duration,
}

impl StoredRecord {
    fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.written)
    }

    fn is_expired(&self, now: Instant) -> bool {
        self.age(now) >= self.lifetime
    }
}

impl Shard {
    fn positions(
        &self,
        list: JournalList,
        start: Bound<ListPosition>,
    ) -> impl Iterator<Item = &ListPosition> {
        let positions = self.lists.get(&list).into_iter();
        positions.flat_map(move |positions| positions.range((start, Bound::Unbounded)))
    }

    fn list(&mut self, key: StorageKey, journal: &JournalEntry) {
        if let Some(position) = journal.position(key) {
            for list in JournalList::ALL {
                if list.contains(journal) {
                    self.lists.entry(list).or_default().insert(position);
                }
            }
            if let Some(caller) = journal.caller {
                *self.open_by_caller.entry(caller).or_default() += 1;
            }
        }
        if let Some((workflow, due)) = journal.due_position(key) {
            self.due_times
                .entry(workflow.to_owned())
                .or_default()
                .insert(due);
        }
    }

    fn unlist(&mut self, key: StorageKey, journal: &JournalEntry) {
        if let Some(position) = journal.position(key) {
            for positions in self.lists.values_mut() {
                positions.remove(&position);
            }
            if let Some(caller) = journal.caller
                && let Some(count @ 2..) = self.open_by_caller.remove(&caller)
            {
                self.open_by_caller.insert(caller, count - 1);
            }
        }
        if let Some((workflow, due)) = journal.due_position(key)
            && let Some(due_times) = self.due_times.get_mut(workflow)
        {
            due_times.remove(&due);
        }
    }
}

/// The memory that a record needs, in bytes.
fn size(record: &Record) -> usize {
    RECORD_OVERHEAD + record.headers().len() * HEADER_OVERHEAD + record.response_bytes()
}

fn fit_into(room: usize, record: Arc<Record>) -> Arc<Record> {
    if size(&record) <= room {
        return record;
    }
    without_response(&record)
}

fn without_response(record: &Record) -> Arc<Record> {
    RouteMetrics::unknown().unreplayable("full");
    Arc::new(record.without_response())
}
