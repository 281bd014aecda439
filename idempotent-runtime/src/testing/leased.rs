//! A store for tests with several replicas. It is in memory, and its claims have a lease as on a
//! server.

use std::{any::Any, collections::HashMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use parking_lot::Mutex;

use crate::{
    clock::{self, Instant, StoreClock},
    key::StorageKey,
    record::Token,
    store::{
        self, AgeRange, CallerId, Entry, EntryVersion, JournalEntry, JournalList, JournalStats,
        Journals, ListPosition, Put, Store, StoreError, Swap,
    },
};

/// A store in memory that behaves like a store on a server: its claims have a lease. To test
/// several replicas of a service, give each runtime a clone of one `LeasedStore`.
///
/// It uses Tokio's clock, which a test can pause. It never removes expired entries, so do not
/// use it in a service. To make it fail, wrap it in a [`FaultyStore`](super::FaultyStore).
///
/// ```
/// use idempotent_runtime::{Caller, IdempotencyRuntime, testing::LeasedStore};
///
/// let store = LeasedStore::new();
/// let replica = || {
///     let builder = IdempotencyRuntime::builder(Caller::shared());
///     builder.store(store.clone()).build()
/// };
/// let one = replica()?;
/// let two = replica()?;
/// # drop((one, two));
/// # Ok::<(), idempotent_runtime::Error>(())
/// ```
#[derive(Debug, Clone, Default)]
pub struct LeasedStore {
    entries: Arc<Mutex<HashMap<StorageKey, StoredEntry>>>,
    clock: StoreClock,
}

#[derive(Debug)]
struct StoredEntry {
    entry: Entry,
    written_at: Instant,
    lifetime: Duration,
}

impl StoredEntry {
    fn new(entry: Entry, lifetime: Duration) -> Self {
        Self {
            entry,
            written_at: clock::now(),
            lifetime,
        }
    }
}

impl LeasedStore {
    /// Creates an empty store.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Removes everything, like a server that restarts without its data.
    pub fn clear(&self) {
        self.entries.lock().clear();
    }

    /// Returns the entry with the rest of its lease, or `None` if it has expired.
    fn read(&self, stored: &StoredEntry) -> Option<Entry> {
        let age = stored.written_at.elapsed();
        let mut entry = stored.entry.clone();
        match &mut entry {
            Entry::Claim(claim) => claim.lease = claim.lease.saturating_sub(age),
            Entry::Journal(journal) => journal.read_at = self.clock.now(),
            Entry::Record { .. } => {}
        }
        (age < stored.lifetime).then_some(entry)
    }

    fn all_journals(&self) -> Vec<(StorageKey, JournalEntry)> {
        let entries = self.entries.lock();
        let journals = entries
            .iter()
            .filter_map(|(key, stored)| match self.read(stored)? {
                Entry::Journal(journal) => Some((*key, *journal)),
                _ => None,
            });
        journals.collect()
    }
}

#[async_trait]
impl Store for LeasedStore {
    async fn get(&self, key: &StorageKey) -> store::Result<Option<Entry>> {
        Ok(self
            .entries
            .lock()
            .get(key)
            .and_then(|stored| self.read(stored)))
    }

    async fn put(
        &self,
        key: &StorageKey,
        mut entry: Entry,
        lifetime: Duration,
    ) -> store::Result<Put> {
        let mut entries = self.entries.lock();
        let replaced = match entries.get(key).and_then(|stored| self.read(stored)) {
            Some(stored) if !entry.may_replace(&stored) => return Ok(Put::Rejected { stored }),
            stored => stored.map(|claim| claim.token()),
        };
        if let Entry::Journal(journal) = &mut entry {
            journal.stamp(self.clock.now());
        }
        entries.insert(*key, StoredEntry::new(entry, lifetime));
        Ok(Put::Written { replaced })
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>, StoreError> {
        let mut entries = self.entries.lock();
        let stored = entries.get(key).and_then(|stored| self.read(stored));
        if matches!(&stored, Some(Entry::Claim(claim)) if claim.token == token) {
            entries.remove(key);
        }
        Ok(stored)
    }

    fn journals(&self) -> Option<&dyn Journals> {
        Some(self)
    }
}

#[async_trait]
impl Journals for LeasedStore {
    async fn swap(
        &self,
        key: &StorageKey,
        expected: EntryVersion,
        new: Option<Entry>,
        lifetime: Duration,
    ) -> store::Result<Swap> {
        let mut entries = self.entries.lock();
        let stored = entries.get(key).and_then(|stored| self.read(stored));
        if stored.as_ref().map(Entry::version) != Some(expected) {
            return Ok(Swap::Rejected { stored });
        }
        let at = self.clock.now();
        entries.remove(key);
        if let Some(mut new) = new {
            if let Entry::Journal(journal) = &mut new {
                journal.stamp(at);
            }
            entries.insert(*key, StoredEntry::new(new, lifetime));
        }
        Ok(Swap::Written { at })
    }

    async fn list(
        &self,
        list: JournalList,
        after: ListPosition,
        limit: usize,
    ) -> store::Result<Vec<(StorageKey, JournalEntry)>> {
        let mut journals = self.all_journals();
        journals.retain(|(key, journal)| {
            list.contains(journal) && journal.position(*key) > Some(after)
        });
        journals.sort_by_key(|(key, journal)| journal.position(*key));
        journals.truncate(limit);
        Ok(journals)
    }

    async fn list_due(
        &self,
        workflow: &str,
        _: AgeRange,
        after: ListPosition,
        limit: usize,
    ) -> store::Result<Vec<ListPosition>> {
        let mut due = Vec::new();
        for (key, journal) in self.all_journals() {
            let position = journal.due_position(key).filter(|&(name, position)| {
                name == workflow && position > after && position.time <= journal.read_at
            });
            due.extend(position.map(|(_, position)| position));
        }
        due.sort_unstable();
        due.truncate(limit);
        Ok(due)
    }

    async fn count_open(&self, caller: CallerId) -> store::Result<usize> {
        let mut journals = self.all_journals();
        journals.retain(|(_, journal)| journal.state.is_open() && journal.caller == Some(caller));
        Ok(journals.len())
    }

    async fn stats(&self) -> store::Result<JournalStats> {
        let mut stats = JournalStats::default();
        for (_, journal) in self.all_journals() {
            journal.add_to(&mut stats, journal.read_at);
        }
        Ok(stats)
    }

    fn namespace(&self) -> &'static str {
        ""
    }

    fn sql_store(&self) -> Option<&dyn Any> {
        None
    }
}
