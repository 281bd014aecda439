//! Keeps the gauges about open journals up to date.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::time::sleep;

use crate::{
    engine::{Activity, Engine},
    store::{self, JournalStats, Store},
    telemetry::{background::BackgroundTask, metrics},
};

const INTERVAL: Duration = Duration::from_secs(30);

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
        is_empty = stats == Some(JournalStats::default());
        if let Some(stats) = stats {
            metrics::journal_counts([
                ("idempotency.journals_open", stats.open),
                ("idempotency.journals_waiting", stats.waiting),
                ("idempotency.journals_in_doubt", stats.in_doubt),
                ("idempotency.journals_crashing", stats.crashing),
                ("idempotency.journals_parked", stats.parked),
                ("idempotency.journals_paused", stats.paused),
            ]);
            metrics::journal_ages(stats.oldest_age, stats.stuck_age);
        }
    }
}

pub(crate) async fn count_journals(store: &dyn Store) -> store::Result<JournalStats> {
    match store.journals() {
        Some(journals) => journals.stats().await,
        None => Ok(JournalStats::default()),
    }
}
