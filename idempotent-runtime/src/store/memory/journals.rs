//! The journals of workflows in a [`MemoryStore`].

use std::{any::Any, ops::Bound, time::Duration};

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::task::yield_now;

use super::MemoryStore;
use crate::{
    clock,
    key::Namespace,
    store::{
        self, AgeRange, CallerId, Entry, EntryVersion, JournalEntry, JournalList, JournalStats,
        Journals, ListPosition, StorageKey, Swap,
    },
};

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
        // A search reads one page after another, and would otherwise block its thread.
        yield_now().await;
        // All shards are locked, so that no journal closes while their lists are merged.
        let shards: Vec<_> = self.shards.iter().map(Mutex::lock).collect();
        let mut lists: Vec<_> = shards
            .iter()
            .map(|shard| {
                (
                    shard,
                    shard.positions(list, Bound::Excluded(after)).peekable(),
                )
            })
            .collect();
        let read_at = self.time();
        let mut journals = Vec::new();
        while journals.len() < limit {
            let heads = lists
                .iter_mut()
                .filter_map(|(shard, rest)| Some((*rest.peek()?, shard, rest)));
            let Some((position, shard, rest)) = heads.min_by_key(|(position, ..)| *position) else {
                break;
            };
            rest.next();
            // Only open journals are listed, and those never expire.
            if let Some(pinned) = shard.pinned.get(&position.key)
                && let Entry::Journal(journal) = &pinned.entry
            {
                let journal = JournalEntry::clone(journal);
                journals.push((position.key, JournalEntry { read_at, ..journal }));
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
            yield_now().await;
            let shard = shard.lock();
            // In two short loops, the processor waits for several cache misses at once.
            let open: Vec<_> = shard
                .positions(JournalList::Open, Bound::Unbounded)
                .filter_map(|position| shard.pinned.get(&position.key))
                .collect();
            for pinned in open {
                if let Entry::Journal(journal) = &pinned.entry {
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
