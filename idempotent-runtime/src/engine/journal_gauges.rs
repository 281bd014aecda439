//! Keeps the gauges about open journals up to date.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::time::sleep;

use crate::{
    clock, metrics,
    store::{self, JournalSet, ListPosition, Store},
};

const INTERVAL: Duration = Duration::from_secs(30);

/// How many journals are open, including those of running requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct JournalStats {
    /// All open journals.
    pub open: usize,
    /// The open journals with a step in doubt.
    pub in_doubt: usize,
    /// The workflows that are parked or paused.
    pub parked: usize,
    /// The age of the oldest open journal. Zero if there is none.
    pub oldest_age: Duration,
}

impl JournalStats {
    const NONE: Self = Self {
        open: 0,
        in_doubt: 0,
        parked: 0,
        oldest_age: Duration::ZERO,
    };
}

/// Runs until the engine is dropped.
pub(super) async fn update_gauges(stores: Weak<[Arc<dyn Store>]>) {
    let errors = metrics::background_errors("gauges");
    let mut counts = Counts::default();
    loop {
        sleep(INTERVAL).await;
        let Some(stores) = stores.upgrade() else {
            return;
        };
        if let Err(error) = counts.update(&stores).await {
            errors.increment(1);
            tracing::warn!(%error, "open journals were not counted in one of the stores, so the gauges keep its old values");
        }
        if let Some(stats) = counts.total() {
            metrics::journals(stats.open, stats.in_doubt, stats.parked, stats.oldest_age);
        }
    }
}

pub(crate) async fn count_journals(stores: &[Arc<dyn Store>]) -> store::Result<JournalStats> {
    let mut counts = Counts::default();
    counts.update(stores).await?;
    Ok(counts.total().unwrap_or(JournalStats::NONE))
}

/// The last counts of each store, by its index. So a store that is down hides no other.
#[derive(Default)]
struct Counts {
    by_store: HashMap<usize, JournalStats>,
    /// The stores that were seen to share the table of an earlier one.
    duplicates: HashSet<usize>,
}

impl Counts {
    /// Asks all stores, and returns the first error.
    async fn update(&mut self, stores: &[Arc<dyn Store>]) -> store::Result<()> {
        let mut result = Ok(());
        let mut counted = Vec::new();
        for (index, store) in stores.iter().enumerate() {
            if self.duplicates.contains(&index) {
                continue;
            }
            match count(&**store).await {
                // `RuntimeBuilder::store` and `transactions` may have got the same table.
                Ok((Some(oldest), _)) if counted.contains(&oldest) => {
                    self.duplicates.insert(index);
                    self.by_store.remove(&index);
                }
                Ok((oldest, stats)) => {
                    counted.extend(oldest);
                    self.by_store.insert(index, stats);
                }
                Err(error) => result = result.and(Err(error)),
            }
        }
        result
    }

    /// `None` until a store has answered.
    fn total(&self) -> Option<JournalStats> {
        self.by_store
            .values()
            .copied()
            .reduce(|total, stats| JournalStats {
                open: total.open + stats.open,
                in_doubt: total.in_doubt + stats.in_doubt,
                parked: total.parked + stats.parked,
                oldest_age: total.oldest_age.max(stats.oldest_age),
            })
    }
}

/// Also returns the position of the oldest open journal.
async fn count(store: &dyn Store) -> store::Result<(Option<ListPosition>, JournalStats)> {
    let Some(journals) = store.journals() else {
        return Ok((None, JournalStats::NONE));
    };
    let Some((key, oldest)) = journals.list(ListPosition::START, 1).await?.pop() else {
        return Ok((None, JournalStats::NONE));
    };
    let stats = JournalStats {
        open: journals.count(JournalSet::Open).await?,
        in_doubt: journals.count(JournalSet::InDoubt).await?,
        parked: journals.count(JournalSet::Parked).await?,
        oldest_age: clock::from_millis(
            oldest.opened_at.map_or(0, |opened| oldest.read_at - opened),
        ),
    };
    Ok((oldest.position(key), stats))
}
