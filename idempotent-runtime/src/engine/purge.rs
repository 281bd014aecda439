//! Removes expired entries from the stores that do not remove them by themselves.

use std::{sync::Weak, time::Duration};

use futures_util::future::join_all;
use tokio::time::sleep;

use super::{Engine, activity::Activity};
use crate::{clock, error::StoreError, telemetry::background::BackgroundTask};

/// The usual interval between two purges.
const INTERVAL: Duration = Duration::from_mins(1);
/// After a purge that has removed at least this many entries, the next purge follows soon, because
/// more may be left.
const BACKLOG_THRESHOLD: u64 = 100;
/// With a backlog, a purge pauses for as long as it has worked, and at most for this time. So it
/// leaves half of the time to requests, and is faster on a faster machine.
const MAX_PAUSE: Duration = Duration::from_millis(100);
/// The timeout of one purge. Without it, a purge would wait forever for a server that has
/// disappeared.
const PURGE_TIMEOUT: Duration = Duration::from_mins(5);

/// Purges each of the `stores` of the engine on its own schedule, until the engine is dropped.
pub(super) async fn purge(engine: Weak<Engine>, stores: usize) {
    join_all((0..stores).map(|index| purge_store(&engine, index))).await;
}

async fn purge_store(engine: &Weak<Engine>, index: usize) {
    let task = BackgroundTask::new("purge");
    let mut activity = Activity::default();
    let mut interval = INTERVAL;
    let mut is_clean = false;
    loop {
        sleep(interval).await;
        let Some(engine) = engine.upgrade() else {
            return;
        };
        let is_idle = activity.has_stayed_idle(&engine);
        let Some(store) = engine.stores.get(index).cloned() else {
            return;
        };
        drop(engine);
        if is_idle && is_clean && !store.is_in_process() {
            continue;
        }
        let purge = async {
            let purged = clock::suspend_aware_timeout(PURGE_TIMEOUT, store.purge()).await;
            purged.unwrap_or_else(|| Err(StoreError::no_answer("no answer in time")))
        };
        let began = clock::now();
        let consequence = "expired entries were not removed from the idempotency store";
        (is_clean, interval) = match task.attempt(consequence, purge).await {
            Some(BACKLOG_THRESHOLD..) => (false, began.elapsed().min(MAX_PAUSE)),
            Some(_) => (true, INTERVAL),
            None => (false, INTERVAL),
        };
    }
}
