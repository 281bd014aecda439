//! Keeps a [`MemoryStore`] within its limit.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use super::{
    MemoryStore,
    shard::{Shard, StoredRecord},
};
use crate::{
    clock::Instant,
    settings::RETENTION_BOUNDS,
    store::{self, Entry, Record, StoreError},
    telemetry::metrics::{self, RouteMetrics},
};

/// The measured size of a record without its headers and its body, in bytes.
pub(super) const RECORD_OVERHEAD: usize = 350;
/// The measured size of a header without its name and its value, in bytes.
const HEADER_OVERHEAD: usize = 80;
/// A full store drops the responses of records above this size before it evicts a record.
pub(super) const LARGE_RECORD_BYTES: usize = 4 << 10;
/// [`WhenFull::EvictOld`] keeps each record for the shortest retention that a runtime allows.
const MIN_EVICTION_AGE: Duration = *RETENTION_BOUNDS.start();
/// A full store logs what it discards at most once in this time.
const LOG_INTERVAL: Duration = Duration::from_mins(1);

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
    /// If there is no room for the response, returns a record without it. Then a retry gets a 409,
    /// and the handler does not run.
    pub(super) fn fit(&self, record: Arc<Record>) -> Arc<Record> {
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
    pub(super) fn make_room(&self, now: Instant) -> bool {
        self.shrink_to(self.max_bytes, now)
    }

    /// Like `make_room`, but also frees the room that `new` needs to [keep its response](Self::fit).
    pub(super) fn make_room_for(&self, new: &Entry, now: Instant) -> bool {
        let missing_bytes = match new {
            Entry::Record { record, .. }
                if self.when_full == WhenFull::EvictOld
                    && size(record) <= self.room_for_large_records() =>
            {
                size(record).saturating_sub(self.max_bytes / 8)
            }
            _ => 0,
        };
        self.shrink_to(self.max_bytes - missing_bytes, now)
    }

    fn shrink_to(&self, max_bytes: usize, now: Instant) -> bool {
        while self.stored_bytes() > max_bytes {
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

    /// Fails if `new` begins work for which there is no room. The outcome of work that has already
    /// begun is always accepted.
    pub(super) fn check_room(
        &self,
        new: &Entry,
        stored: Option<&Entry>,
        has_room: bool,
    ) -> store::Result<()> {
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
}

/// The memory that a record needs, in bytes.
pub(super) fn size(record: &Record) -> usize {
    RECORD_OVERHEAD + record.headers().len() * HEADER_OVERHEAD + record.response_bytes()
}

pub(super) fn fit_into(room: usize, record: Arc<Record>) -> Arc<Record> {
    if size(&record) <= room {
        return record;
    }
    without_response(&record)
}

fn without_response(record: &Record) -> Arc<Record> {
    RouteMetrics::unknown().unreplayable("full");
    Arc::new(record.without_response())
}
