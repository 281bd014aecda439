//! Limits the bytes of large records that are on their way to or from Redis.
//!
//! All commands share one connection, so a small command waits behind these bytes. Without a limit,
//! renewals would time out, and so would the large records, which would then be sent again.

use std::{sync::Arc, time::Duration};

use redis::Cmd;
use scopeguard::{ScopeGuard, guard};
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

use super::connection::Connection;
use crate::store::command_timeout;

/// A record up to this size never waits. It has room for a body of 16 KiB and the usual headers.
/// `find.lua` has the same number.
pub(super) const MAX_SMALL_BYTES: usize = 17 << 10;
/// A cancelled transfer keeps its permit for at most this time, because the connection may be dead.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(1);

/// The limit for one direction.
#[derive(Clone)]
pub(super) struct TransferLimit {
    max_bytes: u32,
    free_bytes: Arc<Semaphore>,
}

/// The right to transfer one large record.
pub(super) struct TransferPermit(Option<OwnedSemaphorePermit>);

impl TransferLimit {
    pub(super) fn new(max_bytes: u32) -> Self {
        Self {
            max_bytes,
            free_bytes: Arc::new(Semaphore::new(max_bytes as usize)),
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.free_bytes.available_permits() == self.max_bytes as usize
    }

    /// Waits until a record of this size may be transferred. A record above the limit goes alone.
    /// The wait does not count towards `store_timeout`.
    pub(super) async fn acquire(&self, bytes: usize) -> TransferPermit {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(self.max_bytes);
        let permit = Arc::clone(&self.free_bytes).acquire_many_owned(bytes);
        TransferPermit(command_timeout::pause_for(permit).await.ok())
    }
}

impl TransferPermit {
    /// Runs the command that transfers the record of `key`.
    ///
    /// If this future is dropped, the record is still on its way. Redis replies in order, so a task
    /// then keeps the permit until the reply to a later command.
    pub(super) async fn transfer<T>(
        self,
        connection: &Arc<Connection>,
        key: &str,
        command: impl Future<Output = T>,
    ) -> T {
        let permit = guard(self.0, |permit| {
            let (connection, later_command) = (Arc::clone(connection), Cmd::pttl(key));
            if let Ok(runtime) = Handle::try_current() {
                runtime.spawn(async move {
                    let _permit = permit;
                    timeout(ABANDON_TIMEOUT, connection.send::<()>(&later_command)).await
                });
            }
        });
        let reply = command.await;
        drop(ScopeGuard::into_inner(permit));
        reply
    }
}
