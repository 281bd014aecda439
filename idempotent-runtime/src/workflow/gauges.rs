//! Keeps the gauges about open journals up to date.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::time::sleep;

use crate::{
    background::BackgroundTask,
    clock,
    engine::{Activity, Engine},
    metrics,
    store::{self, JournalSet, ListPosition, Store},
};

const INTERVAL: Duration = Duration::from_secs(30);

/// How many journals are open, including those of running requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct JournalStats {
    /// All open journals.
    pub open: usize,
    /// The open journals with a step in doubt, except those that keep crashing.
    pub in_doubt: usize,
    /// The workflows that are tried again after three or more lost attempts in a row.
    pub crashing: usize,
    /// The workflows that are parked, and not paused.
    pub parked: usize,
    /// The workflows that an operator has paused.
    pub paused: usize,
    /// The age of the oldest open journal. Zero if there is none.
    pub oldest_age: Duration,
}

impl JournalStats {
    const NONE: Self = Self {
        open: 0,
        in_doubt: 0,
        crashing: 0,
        parked: 0,
        paused: 0,
        oldest_age: Duration::ZERO,
    };
}

/// Runs until the engine is dropped. A replica without workflows counts too, so that an alert
/// notices journals that no release continues. It stops while it is idle and no journal is open.
pub(super) async fn update_gauges(engine: Weak<Engine>) {
    let task = BackgroundTask::new("gauges");
    let mut activity = Activity::default();
    let mut is_empty = false;
    loop {
        sleep(INTERVAL).await;
        let Some(engine) = engine.upgrade() else {
            return;
        };
        if activity.has_stayed_idle(&engine) && is_empty {
            continue;
        }
        let store = Arc::clone(&engine.store);
        drop(engine);
        let consequence = "open journals were not counted, so the gauges keep their old values";
        let stats = task.attempt(consequence, count_journals(&*store)).await;
        is_empty = stats == Some(JournalStats::NONE);
        if let Some(stats) = stats {
            metrics::journals(
                stats.open,
                stats.in_doubt,
                stats.crashing,
                stats.parked,
                stats.paused,
                stats.oldest_age,
            );
        }
    }
}

pub(crate) async fn count_journals(store: &dyn Store) -> store::Result<JournalStats> {
    let Some(journals) = store.journals() else {
        return Ok(JournalStats::NONE);
    };
    let Some((_, oldest)) = journals.list(ListPosition::START, 1).await?.pop() else {
        return Ok(JournalStats::NONE);
    };
    Ok(JournalStats {
        open: journals.count(JournalSet::Open).await?,
        in_doubt: journals.count(JournalSet::InDoubt).await?,
        crashing: journals.count(JournalSet::Crashing).await?,
        parked: journals.count(JournalSet::Parked).await?,
        paused: journals.count(JournalSet::Paused).await?,
        oldest_age: clock::from_millis(
            oldest.opened_at.map_or(0, |opened| oldest.read_at - opened),
        ),
    })
}
