//! Timeouts for commands, and what happens to a connection whose command has failed.

use std::{
    error::Error,
    io,
    ops::{Deref, DerefMut},
    pin::pin,
    time::Duration,
};

use scopeguard::{ScopeGuard, guard};
use sqlx::{Connection as _, pool::PoolConnection};
use tokio::{runtime::Handle, sync::OwnedSemaphorePermit};

use super::{
    dialect::{Dialect, Driver},
    errors::{SqlErrorKind, source},
    unstable::close,
};
use crate::clock;

/// How long a command may take, including the time until a connection is free.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection waits for the reply to a cancelled command. Then it is closed.
const RETURN_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection for a command that may be cancelled. Call [`finish`](Self::finish) after the reply.
///
/// The pool takes a connection back after all commands are answered. A dead connection never
/// answers, so a dropped guard closes it after `RETURN_TIMEOUT`. Otherwise it would keep its place
/// in the pool until the network reports an error.
pub(crate) struct ConnectionGuard<DB: Driver> {
    connection: ScopeGuard<PoolConnection<DB>, fn(PoolConnection<DB>)>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl<DB: Driver> ConnectionGuard<DB> {
    pub(super) fn new(connection: PoolConnection<DB>) -> Self {
        Self {
            connection: guard(connection, return_if_alive),
            _permit: None,
        }
    }

    /// Keeps `permit` for as long as the connection.
    pub(super) fn with_permit(self, permit: OwnedSemaphorePermit) -> Self {
        Self {
            _permit: Some(permit),
            ..self
        }
    }

    /// Gives the connection back, and returns the `reply` to its last command.
    pub(crate) fn finish<T, E: Error + 'static>(self, reply: Result<T, E>) -> Result<T, E> {
        match reply.as_ref().err().and_then(|error| source(error)) {
            // After a failover, an old connection may lead to a server that is now a replica.
            Some(error) if SqlErrorKind::of(error) == SqlErrorKind::ReadOnly => self.close(),
            None | Some(sqlx::Error::Database(_)) => self.release(),
            Some(_) => drop(self),
        }
        reply
    }

    /// Gives back a connection whose commands have all been answered.
    pub(super) fn release(self) {
        drop(ScopeGuard::into_inner(self.connection));
    }

    pub(super) fn close(self) {
        // `PoolConnection::close` would first send a message to the server.
        drop(ScopeGuard::into_inner(self.connection).detach());
    }
}

fn return_if_alive<DB: Driver>(connection: PoolConnection<DB>) {
    // An SQLite database in memory would be lost with its last connection.
    if DB::DIALECT == Dialect::Sqlite {
        return;
    }
    let mut connection = guard(connection, |dead| drop(dead.detach()));
    if let Ok(runtime) = Handle::try_current() {
        drop(runtime.spawn(async move {
            if within(RETURN_TIMEOUT, connection.ping()).await.is_ok() {
                drop(ScopeGuard::into_inner(connection));
            }
        }));
    }
}

impl<DB: Driver> Deref for ConnectionGuard<DB> {
    type Target = DB::Connection;

    fn deref(&self) -> &DB::Connection {
        &self.connection
    }
}

impl<DB: Driver> DerefMut for ConnectionGuard<DB> {
    fn deref_mut(&mut self) -> &mut DB::Connection {
        &mut self.connection
    }
}

/// Fails if the database does not answer within `limit`. The database may still have executed
/// the command.
pub(crate) async fn within<T, E: From<sqlx::Error>>(
    limit: Duration,
    command: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let reply = clock::within(limit, pin!(command)).await;
    let late = || sqlx::Error::from(io::Error::from(io::ErrorKind::TimedOut));
    reply.unwrap_or_else(|| Err(late().into()))
}

/// Runs a command that owns its connection, for at most `TIMEOUT`. If the command fails or is
/// dropped, the connection is closed.
pub(crate) async fn within_or_close<DB: Driver, T>(
    command: impl Future<Output = sqlx::Result<T>>,
) -> sqlx::Result<T> {
    let mut command = guard(Box::pin(command), close::<DB>);
    within(TIMEOUT, &mut *command).await
}
