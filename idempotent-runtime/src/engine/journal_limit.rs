//! Limits the open journals of each caller.
//!
//! Counting in the store costs a round trip, which a caller whose requests finish should not pay.
//! So each process keeps an estimate. It asks the store only if the estimate has reached the limit,
//! or if the caller has left a journal open.

use hashlink::LruCache;
use parking_lot::Mutex;

use super::Request;
use crate::store::{self, CallerId, JournalSet, journal::Journal, journals_of};

/// Bounds the memory of the estimates to about a megabyte.
const MAX_CALLERS: usize = 16_384;

pub(crate) struct JournalLimit {
    estimates: Mutex<LruCache<CallerId, Estimate>>,
}

#[derive(Clone, Copy, Default)]
struct Estimate {
    open: usize,
    /// True if the caller has left a journal open since the store was last asked.
    is_stale: bool,
}

impl Default for JournalLimit {
    fn default() -> Self {
        Self {
            estimates: Mutex::new(LruCache::new(MAX_CALLERS)),
        }
    }
}

impl JournalLimit {
    /// Counts a new journal. Returns false if the caller of `request` has reached the limit.
    pub(crate) async fn try_open(&self, request: &Request) -> store::Result<bool> {
        let Some(caller) = request.scope.caller_id() else {
            return Ok(true);
        };
        let limit = request.engine.settings.max_open_journals_per_caller;
        let estimate = self.update(caller, |estimate| estimate.open += 1);
        if estimate.open <= limit && !estimate.is_stale {
            return Ok(true);
        }
        let open = journals_of(request.store())?
            .count(JournalSet::OpenBy(caller))
            .await?
            + 1;
        self.update(caller, |estimate| {
            *estimate = Estimate {
                open,
                is_stale: false,
            }
        });
        Ok(open <= limit)
    }

    pub(super) fn closed(&self, request: &Request) {
        if request.has_steps()
            && let Some(caller) = request.scope.caller_id()
        {
            self.update(caller, |estimate| {
                estimate.open = estimate.open.saturating_sub(1);
            });
        }
    }

    pub(super) fn left_open(&self, journal: &Journal) {
        if let Some(caller) = journal.caller {
            self.update(caller, |estimate| estimate.is_stale = true);
        }
    }

    fn update(&self, caller: CallerId, change: impl FnOnce(&mut Estimate)) -> Estimate {
        let mut estimates = self.estimates.lock();
        let mut estimate = estimates.peek(&caller).copied().unwrap_or_default();
        change(&mut estimate);
        estimates.insert(caller, estimate);
        estimate
    }
}
