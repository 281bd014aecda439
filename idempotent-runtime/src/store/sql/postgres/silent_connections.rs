//! Decides when a connection is closed whose cancelled command gets no reply.
//!
//! The pool takes a connection back only after that reply, so a dead connection must be closed. But
//! the server may only be stalled, for example because its commits wait for a standby. Then the
//! session outlives its connection, and each replacement takes one more session.

use std::{sync::Arc, time::Duration};

use futures_util::future::join;
use scopeguard::{ScopeGuard, guard};
use sqlx::{Connection as _, Postgres};
use tokio::{
    runtime::Handle,
    select,
    sync::{Mutex, Notify},
    time::sleep,
};

use crate::{
    clock::{self, Instant},
    store::sql::connection_guard::{Acquired, ConnectionGuard},
};

/// A connection waits at least this long for the reply to a cancelled command.
const RETURN_TIMEOUT: Duration = Duration::from_secs(1);
/// While the server may be stalled, one connection is closed at this interval. Its replacement shows
/// whether another server has taken over.
const CLOSE_INTERVAL: Duration = Duration::from_secs(4);
/// After a quiet time, this many more connections are closed at once.
const CLOSE_BURST: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct SilentConnections {
    /// Each close moves this time on by `CLOSE_INTERVAL`.
    busy_until: Mutex<Option<Instant>>,
    not_stalled: Notify,
}

impl SilentConnections {
    pub(super) fn guard(
        self: &Arc<Self>,
        acquired: Acquired<Postgres>,
    ) -> ConnectionGuard<Postgres> {
        let this = Arc::clone(self);
        ConnectionGuard::new(acquired, |acquired| this.return_if_alive(acquired))
    }

    /// Call this if the server is not stalled: it has committed a write, or cannot be reached.
    pub(super) fn close_all(&self) {
        self.not_stalled.notify_waiters();
    }

    /// The connection keeps its place in the pool until it replies or is closed.
    fn return_if_alive(self: Arc<Self>, acquired: Acquired<Postgres>) {
        let mut acquired = guard(acquired, |(dead, _permit)| drop(dead.detach()));
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(async move {
                let is_alive = select! {
                    biased;
                    reply = acquired.0.ping() => reply.is_ok(),
                    _ = join(sleep(RETURN_TIMEOUT), self.not_stalled.notified()) => false,
                    () = self.turn_to_close() => false,
                };
                if is_alive {
                    drop(ScopeGuard::into_inner(acquired));
                }
            });
        }
    }

    async fn turn_to_close(&self) {
        sleep(RETURN_TIMEOUT).await;
        let mut busy_until = self.busy_until.lock().await;
        let backlog = busy_until.map_or(Duration::ZERO, |until| until - clock::now());
        let next = clock::after(backlog + CLOSE_INTERVAL);
        sleep(backlog.saturating_sub(CLOSE_INTERVAL * CLOSE_BURST)).await;
        *busy_until = Some(next);
    }
}
