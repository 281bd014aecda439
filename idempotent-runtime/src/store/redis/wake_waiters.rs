//! Wakes a waiting duplicate when the first request with its key has ended in another process.
//!
//! Redis can remember that a connection has read a key, and send a message when this key changes
//! ("client tracking"). A waiting request also polls the store, so a lost
//! message only costs time.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use redis::{PushInfo, PushKind, Value, aio::MultiplexedConnection, pipe};
use tokio::{sync::Notify, time::sleep};

use crate::store::format::CLAIM;

/// How often a waiting request polls the store if the server does not report changes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// If requests wait for more keys than this, the list of keys is cleared. Redis then no longer
/// wakes these requests, but they still poll the store.
const MAX_KEYS: usize = 10_000;

/// The claimed keys whose next change Redis will report over one connection. The `Notify` of a key
/// wakes the requests that wait for this change.
#[derive(Default)]
pub(super) struct Waiters(Mutex<HashMap<Vec<u8>, Arc<Notify>>>);

impl Waiters {
    /// True if a request has found a claim under `key`, and Redis has not reported a change since.
    pub(super) fn knows_claim(&self, key: &str) -> bool {
        self.0.lock().contains_key(key.as_bytes())
    }

    /// Waits until the claim under `key` changes. Returns at once if no claim is stored there.
    pub(super) async fn wait(&self, mut connection: MultiplexedConnection, key: &str) {
        let (is_first, change) = {
            let mut waiters = self.0.lock();
            if waiters.len() == MAX_KEYS {
                waiters.clear();
            }
            let is_first = !waiters.contains_key(key.as_bytes());
            let changed = waiters.entry(key.into()).or_default();
            // This future is created before the key is read, so that no change is missed.
            (is_first, Arc::clone(changed).notified_owned())
        };
        if is_first {
            // `CLIENT CACHING YES` tells Redis to report the next change of the key that the
            // following command reads.
            let mut read = pipe();
            read.cmd("CLIENT").arg(&["CACHING", "YES"]).ignore();
            read.cmd("GETRANGE").arg(key).arg(0).arg(CLAIM.len() - 1);
            let kind = read.query_async::<(String,)>(&mut connection).await;
            if !matches!(&kind, Ok((kind,)) if kind == CLAIM) {
                self.wake(key.as_bytes());
                if kind.is_err() {
                    Self::poll().await;
                }
                return;
            }
        }
        change.await;
    }

    /// Waits until the next poll. Used if the server does not report changes.
    pub(super) async fn poll() {
        sleep(POLL_INTERVAL).await;
    }

    /// Handles a message of Redis about changed keys, or the end of the connection.
    pub(super) fn handle(&self, message: &PushInfo) {
        if !matches!(message.kind, PushKind::Invalidate | PushKind::Disconnection) {
            return;
        }
        if let Some(Value::Array(keys)) = message.data.first() {
            for key in keys {
                if let Value::BulkString(key) = key {
                    self.wake(key);
                }
            }
        } else {
            // All keys have been deleted, or the server cannot send messages any more.
            for (_, changed) in self.0.lock().drain() {
                changed.notify_waiters();
            }
        }
    }

    fn wake(&self, key: &[u8]) {
        if let Some(changed) = self.0.lock().remove(key) {
            changed.notify_waiters();
        }
    }
}
