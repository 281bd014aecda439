//! Removes expired entries from the stores that do not remove them by themselves.

use std::{
    error::Error,
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::time::sleep;

use super::Engine;
use crate::{clock, error::StoreError, metrics};

/// The usual interval between two purges.
const INTERVAL: Duration = Duration::from_mins(1);
/// After a purge that has removed at least this many entries, the next purge follows soon, because
/// more may be left.
const BACKLOG_THRESHOLD: u64 = 100;
const SHORT_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout of one purge. Without it, a purge would wait forever for a server that has
/// disappeared.
const PURGE_TIMEOUT: Duration = Duration::from_mins(5);

/// Removes expired entries from time to time, until the engine is dropped.
pub(super) async fn purge(engine: Weak<Engine>) {
    let errors = metrics::background_errors("purge");
    let mut interval = INTERVAL;
    loop {
        sleep(interval).await;
        let Some(stores) = engine.upgrade().map(|engine| Arc::clone(&engine.stores)) else {
            return;
        };
        interval = INTERVAL;
        for store in &*stores {
            let purged = clock::within(PURGE_TIMEOUT, store.purge()).await;
            match purged.unwrap_or_else(|| Err(StoreError::unavailable("no answer in time"))) {
                Ok(purged) if purged < BACKLOG_THRESHOLD => {}
                Ok(_) => interval = SHORT_INTERVAL,
                Err(error) => {
                    errors.increment(1);
                    tracing::warn!(
                        error = &error as &(dyn Error + 'static),
                        "expired entries were not removed from the idempotency store, and stay until a later attempt succeeds"
                    );
                }
            }
        }
    }
}
