//! Removes the expired entries of a [`MemoryStore`], without blocking a thread for long.

use hashlink::{LinkedHashMap, linked_hash_map::RawEntryMut};
use parking_lot::Mutex;
use tokio::task::yield_now;

use super::{
    MemoryStore,
    shard::{PinnedEntry, Shard, StoredRecord},
};
use crate::{
    clock::{self, Instant},
    store::StorageKey,
};

/// A purge unlocks its shard and yields after it has looked at this many entries.
const BATCH_SIZE: usize = 2000;

impl MemoryStore {
    /// Returns the number of expired entries that it has removed.
    pub(super) async fn purge_shard(&self, shard: &Mutex<Shard>) -> u64 {
        let records = self.purge_map(shard, |it| &mut it.records, StoredRecord::is_expired);
        let records = records.await;
        let pinned = self.purge_map(shard, |it| &mut it.pinned, PinnedEntry::is_expired);
        let pinned = pinned.await;
        let mut shard = shard.lock();
        shard.claims.shrink_to_fit();
        shard.large.shrink_to_fit();
        records + pinned
    }

    /// Begins with the newest entries, which are usually at the end of the heap. The allocator can
    /// then return the freed memory to the system bit by bit. In the other order, glibc returns all
    /// of it in the last batch, which takes 30 ms for a million records.
    ///
    /// If a request removes the entry at which the next batch would begin, the rest of the map is
    /// left to the next purge.
    async fn purge_map<V>(
        &self,
        shard: &Mutex<Shard>,
        map_of: fn(&mut Shard) -> &mut LinkedHashMap<StorageKey, V>,
        is_expired: fn(&V, Instant) -> bool,
    ) -> u64 {
        let mut purged = 0;
        let mut next = map_of(&mut shard.lock()).back().map(|(key, _)| *key);
        while let Some(first) = next {
            {
                let mut shard = shard.lock();
                let expired;
                (expired, next) = find_expired(map_of(&mut shard), &first, is_expired);
                for key in &expired {
                    self.delete(&mut shard, key);
                    purged += 1;
                }
                // The map keeps its removed nodes, and freeing all of them at once would block.
                map_of(&mut shard).shrink_to_fit();
            }
            yield_now().await;
        }
        purged
    }
}

/// Returns the expired keys of the batch that begins at `first`, and the start of the next batch.
fn find_expired<V>(
    map: &mut LinkedHashMap<StorageKey, V>,
    first: &StorageKey,
    is_expired: fn(&V, Instant) -> bool,
) -> (Vec<StorageKey>, Option<StorageKey>) {
    let mut expired = Vec::new();
    let RawEntryMut::Occupied(first) = map.raw_entry_mut().from_key(first) else {
        return (expired, None);
    };
    let (mut cursor, now) = (first.cursor_mut(), clock::now());
    for _ in 0..BATCH_SIZE {
        let Some((key, entry)) = cursor.current() else {
            break;
        };
        if is_expired(entry, now) {
            expired.push(*key);
        }
        cursor.move_prev();
    }
    (expired, cursor.current().map(|(key, _)| *key))
}
