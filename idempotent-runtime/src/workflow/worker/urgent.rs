//! Finds the due journals that must not wait behind the backlog of a workflow with a rate.
//!
//! The store lists journals only by their due time, so a call in doubt comes after all the new
//! workflows that were started before it. Its key could expire, or its `skip_after` could pass, before
//! the pass gets there. So while a pass lasts, this search reads ahead of it.

use std::{collections::BTreeSet, convert::Infallible, sync::Arc};

use futures_util::future::try_join_all;
use tokio::time::sleep;

use super::lane::{Lane, RATED_PAGE_SIZE, Source};
use crate::{
    clock::UnixMillis,
    journal::Journal,
    key::StorageKey,
    store::{self, AgeRange, Entry, ListPosition, StoreErrorKind},
    telemetry::background::BackgroundTask,
};

/// A write becomes visible only at its commit, so each round reads the journals again that had been
/// due for fewer milliseconds than this.
const OVERLAP_MS: i64 = 5_000;

pub(super) async fn continue_urgent(lane: &Arc<Lane>) -> Infallible {
    let task = BackgroundTask::new("worker");
    let workflow = lane.workflow;
    let consequence = format!("the worker cannot look for the urgent journals of `{workflow}`");
    let mut search = UrgentSearch {
        lane,
        searched: ListPosition::START,
        found: BTreeSet::new(),
    };
    loop {
        sleep(lane.engine.settings.workflows.worker_interval).await;
        task.attempt(&consequence, search.round()).await;
    }
}

struct UrgentSearch<'a> {
    lane: &'a Arc<Lane>,
    /// The list up to here has no urgent journal, except those in `found`.
    searched: ListPosition,
    /// The next round reads these again, because their takeover can fail.
    found: BTreeSet<StorageKey>,
}

impl UrgentSearch<'_> {
    async fn round(&mut self) -> store::Result<()> {
        let found: Vec<_> = self.found.iter().copied().collect();
        for keys in found.chunks(RATED_PAGE_SIZE) {
            self.continue_if_urgent(keys).await?;
        }
        let mut next_page = Some(self.searched);
        while let Some(after) = next_page {
            let page = self.lane.list_due(AgeRange::ALL, after).await?;
            let keys: Vec<_> = page.positions.iter().map(|due| due.key).collect();
            if let Some(now) = self.continue_if_urgent(&keys).await?
                && let Some(due) = (page.positions.iter()).rfind(|due| due.time + OVERLAP_MS <= now)
            {
                self.searched = *due;
            }
            next_page = page.next;
        }
        Ok(())
    }

    /// Returns the time on the clock of the store, if a journal was read.
    async fn continue_if_urgent(
        &mut self,
        keys: &[StorageKey],
    ) -> store::Result<Option<UnixMillis>> {
        let journals = try_join_all(keys.iter().map(|key| self.read(key))).await?;
        for (key, journal) in keys.iter().zip(&journals) {
            if journal.as_ref().is_some_and(Journal::is_urgent) {
                self.found.insert(*key);
                self.lane.spawn_attempt(*key, Source::Urgent).await;
            } else {
                self.found.remove(key);
            }
        }
        Ok(journals
            .iter()
            .flatten()
            .map(|journal| journal.read_at)
            .min())
    }

    /// Leaves it to the pass to report a journal that cannot be read.
    async fn read(&self, key: &StorageKey) -> store::Result<Option<Journal>> {
        match self.lane.engine.store().get_for_worker(key).await {
            Ok(Some(Entry::Journal(stored))) => Ok(Journal::read(&stored).ok()),
            Err(error) if error.kind() != StoreErrorKind::Unreadable => Err(error),
            _ => Ok(None),
        }
    }
}
