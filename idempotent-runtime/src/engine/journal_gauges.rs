//! Keeps the gauges about open journals up to date.

use std::{
    collections::HashSet,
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

/// Runs until the engine is dropped.
pub(super) async fn update_gauges(stores: Weak<[Arc<dyn Store>]>) {
    let mut duplicates = HashSet::new();
    loop {
        sleep(INTERVAL).await;
        let Some(stores) = stores.upgrade() else {
            return;
        };
        match count_journals(&stores, &mut duplicates).await {
            Ok(stats) => {
                metrics::journals(stats.open, stats.in_doubt, stats.parked, stats.oldest_age);
            }
            Err(error) => {
                tracing::warn!(%error, "open journals were not counted, so their gauges keep the old values");
            }
        }
    }
}

/// `duplicates` has the indexes of the stores that were seen to share the table of an earlier one.
pub(crate) async fn count_journals(
    stores: &[Arc<dyn Store>],
    duplicates: &mut HashSet<usize>,
) -> store::Result<JournalStats> {
    let mut open = 0;
    let mut in_doubt = 0;
    let mut parked = 0;
    let mut oldest_age = 0;
    let mut counted = Vec::new();
    for (index, store) in stores.iter().enumerate() {
        let Some(journals) = store.journals().filter(|_| !duplicates.contains(&index)) else {
            continue;
        };
        let Some((key, oldest)) = journals.list(ListPosition::START, 1).await?.pop() else {
            continue;
        };
        // `RuntimeBuilder::store` and `RuntimeBuilder::transactions` may have got the same table.
        if counted.contains(&oldest.position(key)) {
            duplicates.insert(index);
            continue;
        }
        counted.push(oldest.position(key));
        oldest_age = oldest_age.max(oldest.opened_at.map_or(0, |opened| oldest.read_at - opened));
        open += journals.count(JournalSet::Open).await?;
        in_doubt += journals.count(JournalSet::InDoubt).await?;
        parked += journals.count(JournalSet::Parked).await?;
    }
    Ok(JournalStats {
        open,
        in_doubt,
        parked,
        oldest_age: clock::from_millis(oldest_age),
    })
}
