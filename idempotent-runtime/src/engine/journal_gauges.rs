//! Keeps the gauges about open journals up to date.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::{join_all, try_join_all};
use tokio::time::sleep;

use super::{Engine, activity::Activity};
use crate::{
    background::BackgroundTask,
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

/// Runs until the engine is dropped. An idle service stops counting when no journal is open.
pub(super) async fn update_gauges(engine: Weak<Engine>) {
    let task = BackgroundTask::new("gauges");
    let mut activity = Activity::default();
    let mut counts = Counts::default();
    let mut is_empty = false;
    loop {
        sleep(INTERVAL).await;
        let Some(engine) = engine.upgrade() else {
            return;
        };
        if activity.has_stayed_idle(&engine) && is_empty {
            continue;
        }
        let stores = Arc::clone(&engine.stores);
        drop(engine);
        let consequence =
            "open journals were not counted, so the gauges keep the old values of this store";
        let attempts = stores
            .iter()
            .map(|store| task.attempt(consequence, count(&**store)));
        let answers = join_all(attempts).await;
        is_empty = answers.iter().all(|count| matches!(count, Some((None, _))));
        counts.update(answers);
        if let Some(stats) = counts.total() {
            metrics::journals(stats.open, stats.in_doubt, stats.parked, stats.oldest_age);
        }
    }
}

pub(crate) async fn count_journals(stores: &[Arc<dyn Store>]) -> store::Result<JournalStats> {
    let answers = try_join_all(stores.iter().map(|store| count(&**store))).await?;
    let mut counts = Counts::default();
    counts.update(answers.into_iter().map(Some));
    Ok(counts.total().unwrap_or(JournalStats::NONE))
}

/// The position of the oldest open journal of a store, and its numbers.
type Count = (Option<ListPosition>, JournalStats);

/// The last counts of each store, by its index. So a store that is down hides no other.
#[derive(Default)]
struct Counts {
    by_store: HashMap<usize, JournalStats>,
    /// The stores that were seen to share the table of an earlier one.
    duplicates: HashSet<usize>,
}

impl Counts {
    /// `answers` has `None` for each store that has failed.
    fn update(&mut self, answers: impl IntoIterator<Item = Option<Count>>) {
        let mut counted = Vec::new();
        for (index, answer) in answers.into_iter().enumerate() {
            match answer.filter(|_| !self.duplicates.contains(&index)) {
                // `RuntimeBuilder::store` and `transactions` may have got the same table.
                Some((Some(oldest), _)) if counted.contains(&oldest) => {
                    self.duplicates.insert(index);
                    self.by_store.remove(&index);
                }
                Some((oldest, stats)) => {
                    counted.extend(oldest);
                    self.by_store.insert(index, stats);
                }
                None => {}
            }
        }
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

async fn count(store: &dyn Store) -> store::Result<Count> {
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
