//! The entries under one lock.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
    time::Duration,
};

use hashbrown::HashMap;
use hashlink::{LinkedHashMap, LinkedHashSet};

use crate::{
    clock::Instant,
    store::{
        CallerId, Claim, Entry, JournalEntry, JournalList, ListPosition, Record, StorageKey, Token,
    },
};

/// One of the `SHARDS` parts of the store. Each key belongs to one part.
#[derive(Default)]
pub(super) struct Shard {
    pub(super) claims: HashMap<StorageKey, Claim>,
    /// The oldest record comes first.
    pub(super) records: LinkedHashMap<StorageKey, StoredRecord>,
    /// The records above `LARGE_RECORD_BYTES` that still have their response, oldest first.
    pub(super) large: LinkedHashSet<StorageKey>,
    /// Journals, and the records that have closed them. They are never evicted.
    pub(super) pinned: LinkedHashMap<StorageKey, PinnedEntry>,
    lists: BTreeMap<JournalList, BTreeSet<ListPosition>>,
    pub(super) open_by_caller: BTreeMap<CallerId, usize>,
    /// The due times of each workflow.
    pub(super) due_times: BTreeMap<String, BTreeSet<ListPosition>>,
}

pub(super) struct PinnedEntry {
    pub(super) entry: Entry,
    pub(super) bytes: usize,
    /// `None` for an open journal.
    pub(super) expires: Option<Instant>,
}

impl PinnedEntry {
    pub(super) fn is_expired(&self, now: Instant) -> bool {
        self.expires.is_some_and(|expires| expires <= now)
    }
}

pub(super) struct StoredRecord {
    pub(super) token: Token,
    pub(super) record: Arc<Record>,
    pub(super) written: Instant,
    /// Counts from `written`.
    pub(super) lifetime: Duration,
}

impl StoredRecord {
    pub(super) fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.written)
    }

    pub(super) fn is_expired(&self, now: Instant) -> bool {
        self.age(now) >= self.lifetime
    }
}

impl Shard {
    pub(super) fn positions(
        &self,
        list: JournalList,
        start: Bound<ListPosition>,
    ) -> impl Iterator<Item = &ListPosition> {
        let positions = self.lists.get(&list).into_iter();
        positions.flat_map(move |positions| positions.range((start, Bound::Unbounded)))
    }

    pub(super) fn list(&mut self, key: StorageKey, journal: &JournalEntry) {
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

    pub(super) fn unlist(&mut self, key: StorageKey, journal: &JournalEntry) {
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
