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

/// Runs until the engine is dropped.
pub(super) async fn update_gauges(stores: Weak<[Arc<dyn Store>]>) {
    let mut duplicates = HashSet::new();
    loop {
        sleep(INTERVAL).await;
        let Some(stores) = stores.upgrade() else {
            return;
        };
        if let Err(error) = update(&stores, &mut duplicates).await {
            tracing::warn!(%error, "open journals were not counted, so their gauges keep the old values");
        }
    }
}

/// `duplicates` has the indexes of the stores that were seen to share the table of an earlier one.
async fn update(stores: &[Arc<dyn Store>], duplicates: &mut HashSet<usize>) -> store::Result<()> {
    let mut open = 0;
    let mut in_doubt = 0;
    let mut oldest_age = 0;
    let mut counted = Vec::new();
    for (index, store) in stores.iter().enumerate() {
        if !store.has_journals() || duplicates.contains(&index) {
            continue;
        }
        let Some((key, oldest)) = store.list_journals(ListPosition::START, 1).await?.pop() else {
            continue;
        };
        // `Builder::store` and `Builder::transactions` may have got the same table.
        if counted.contains(&oldest.position(key)) {
            duplicates.insert(index);
            continue;
        }
        counted.push(oldest.position(key));
        oldest_age = oldest_age.max(oldest.opened_at.map_or(0, |opened| oldest.read_at - opened));
        open += store.count_journals(JournalSet::Open).await?;
        in_doubt += store.count_journals(JournalSet::InDoubt).await?;
    }
    metrics::journals(open, in_doubt, clock::from_millis(oldest_age));
    Ok(())
}
