//! Limits the open journals of each caller.
//!
//! Counting in the store costs a round trip, which a caller whose requests finish should not pay.
//! So each process keeps an estimate. It asks the store only about a caller that has left a journal
//! open in this process.

use hashlink::LruCache;
use parking_lot::Mutex;

use super::Request;
use crate::store::{self, CallerId, JournalSet, journal::Journal, journals_of};

/// Bounds the memory of the estimates to about a megabyte.
const MAX_CALLERS: usize = 16_384;

pub(crate) struct JournalLimit {
    estimates: Mutex<LruCache<CallerId, Estimate>>,
}

#[derive(Clone, Copy)]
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
    /// Returns the caller of `request` if it may have reached the limit.
    pub(super) fn caller_to_count(&self, request: &Request) -> Option<CallerId> {
        if self.estimates.lock().is_empty() {
            return None;
        }
        let caller = request.scope.caller_id()?;
        let estimate = *self.estimates.lock().peek(&caller)?;
        // Other requests rarely leave a journal, so they do not pay for a newer estimate.
        let opens_journal = request.workflow.is_some() || request.is_unknown_if_lost();
        let limit = request
            .engine
            .settings
            .workflows
            .max_open_journals_per_caller;
        (estimate.open >= limit || estimate.is_stale && opens_journal).then_some(caller)
    }

    /// Counts the journals in the store. `request` has claimed its key.
    pub(super) async fn is_reached(
        &self,
        request: &Request,
        caller: CallerId,
    ) -> store::Result<bool> {
        let open = journals_of(request.store())?
            .count(JournalSet::OpenBy(caller))
            .await?;
        let own = usize::from(request.is_unknown_if_lost());
        let open = open.saturating_sub(own);
        let mut estimates = self.estimates.lock();
        if open == 0 {
            estimates.remove(&caller);
        } else {
            estimates.insert(
                caller,
                Estimate {
                    open,
                    is_stale: false,
                },
            );
        }
        Ok(open
            >= request
                .engine
                .settings
                .workflows
                .max_open_journals_per_caller)
    }

    pub(crate) fn left_open(&self, journal: &Journal) {
        let Some(caller) = journal.caller else { return };
        let mut estimates = self.estimates.lock();
        let open = estimates.peek(&caller).map_or(0, |estimate| estimate.open) + 1;
        estimates.insert(
            caller,
            Estimate {
                open,
                is_stale: true,
            },
        );
    }
}
