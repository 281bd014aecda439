//! Limits the unfinished workflows of each caller.
//!
//! Counting in the store costs a round trip, which a caller whose workflows finish should not pay.
//! So each process keeps an estimate. It asks the store only about a caller that has left a journal
//! open in this process, or that seems to have reached the limit.

use std::sync::Arc;

use hashlink::LruCache;
use parking_lot::Mutex;

use crate::{
    engine::Request,
    store::{self, CallerId, journals_of},
};

/// Bounds the memory of the estimates to about a megabyte.
const MAX_CALLERS: usize = 16_384;

#[derive(Clone)]
pub(super) struct JournalLimit(Arc<Mutex<LruCache<CallerId, Estimate>>>);

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Estimate {
    /// The open journals in the store.
    open: usize,
    /// The workflows that run in this process, and have not stored their journal yet.
    starting: usize,
    /// True if the caller has left a journal open since the store was last asked.
    is_stale: bool,
}

/// Counts a new workflow until its journal is stored, or until this value is dropped.
pub(super) struct Reservation {
    limit: JournalLimit,
    caller: CallerId,
}

impl Default for JournalLimit {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(LruCache::new(MAX_CALLERS))))
    }
}

impl JournalLimit {
    /// Returns `None` if `caller` has reached the limit.
    pub(super) async fn reserve(
        &self,
        request: &Request,
        caller: CallerId,
    ) -> store::Result<Option<Reservation>> {
        let max = request
            .engine
            .settings
            .workflows
            .max_open_journals_per_caller;
        let before = self.update(caller, |estimate| estimate.starting += 1);
        let reservation = Reservation {
            limit: self.clone(),
            caller,
        };
        let mut open = before.open;
        if before.is_stale || open + before.starting >= max {
            let journals = journals_of(request.store())?;
            open = journals.count_open(caller).await?;
            self.update(caller, |estimate| {
                // The count may miss the journals that were opened meanwhile.
                estimate.open = open + estimate.open.saturating_sub(before.open);
                estimate.is_stale = false;
            });
        }
        Ok((open + before.starting < max).then_some(reservation))
    }

    pub(super) fn left_open(&self, caller: CallerId) {
        self.update(caller, |estimate| estimate.is_stale = true);
    }

    pub(super) fn closed(&self, caller: CallerId) {
        self.update(caller, |estimate| {
            estimate.open = estimate.open.saturating_sub(1);
        });
    }

    /// Returns the estimate as it was before the change.
    fn update(&self, caller: CallerId, change: impl FnOnce(&mut Estimate)) -> Estimate {
        let mut estimates = self.0.lock();
        let before = estimates.remove(&caller).unwrap_or_default();
        let mut estimate = before;
        change(&mut estimate);
        if estimate != Estimate::default() {
            estimates.insert(caller, estimate);
        }
        before
    }
}

impl Reservation {
    /// Call this when the journal is stored.
    pub(super) fn opened(self) {
        self.limit
            .update(self.caller, |estimate| estimate.open += 1);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.limit.update(self.caller, |estimate| {
            estimate.starting = estimate.starting.saturating_sub(1);
        });
    }
}
