//! The pool of the application, and the queue for the writers of its file.

use std::{
    collections::HashMap,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use once_cell::sync::Lazy;
use sqlx::{Sqlite, SqliteConnection, SqlitePool, SqliteTransaction};
use tokio::{sync::Mutex, time::timeout};

use crate::{
    settings::IsolationLevel,
    store::sql::{
        connection_guard::ConnectionGuard,
        driver::{Location, OwnConnections, Role, SqlPool, WritePermit},
        errors::busy,
        timeout::{COMMAND_QUEUE_TIMEOUT, TIMEOUT, TRANSACTION_QUEUE_TIMEOUT, within},
    },
};

/// A plain `BEGIN` can fail at its first write if another transaction writes. Each transaction of
/// SQLite is serializable.
const BEGIN: &str = "BEGIN IMMEDIATE; SAVEPOINT idempotent";

#[derive(Debug)]
pub(crate) struct FilePool {
    application: SqlitePool,
    /// Locked while this process writes to SQLite, which allows one writer at a time. Others wait
    /// here without a connection, and do not get the error "database is locked".
    writer: Arc<Mutex<()>>,
}

type Guard = ConnectionGuard<Sqlite>;

impl SqlPool<Sqlite> for FilePool {
    const CONCURRENT_BATCHES: u32 = 1;
    /// Transactions and other stores wait for the same permit.
    const MAX_CONNECTION_USE: Duration = Duration::ZERO;

    fn new(application: SqlitePool, _: OwnConnections) -> Self {
        Self {
            writer: writer_of(application.connect_options().get_filename()),
            application,
        }
    }

    fn application(&self) -> &SqlitePool {
        &self.application
    }

    async fn reader(&self, limit: Duration) -> sqlx::Result<Guard> {
        // `try_acquire` takes a free connection without a test, which a file does not need.
        let connection = match self.application.try_acquire() {
            Some(connection) => connection,
            None => acquire_in_task(limit, self.application.acquire()).await?,
        };
        Ok(Guard::new((connection, None), drop))
    }

    async fn writer(&self, limit: Duration) -> sqlx::Result<(Guard, WritePermit)> {
        let permit = self.write_permit(limit).await?;
        Ok((self.reader(limit).await?, permit))
    }

    async fn batch_writer(&self) -> sqlx::Result<(Guard, WritePermit)> {
        self.writer(COMMAND_QUEUE_TIMEOUT).await
    }

    async fn begin(
        &self,
        _: Duration,
        _: Option<IsolationLevel>,
    ) -> sqlx::Result<(SqliteTransaction<'static>, WritePermit)> {
        let permit = self.write_permit(TRANSACTION_QUEUE_TIMEOUT).await?;
        if let Some(transaction) = within(TIMEOUT, self.application.try_begin_with(BEGIN)).await? {
            return Ok((transaction, permit));
        }
        let pool = self.application.clone();
        let begun = async move { Ok((pool.begin_with(BEGIN).await?, permit)) };
        acquire_in_task(TRANSACTION_QUEUE_TIMEOUT, begun).await
    }

    async fn locate(
        &self,
        _: &mut SqliteConnection,
        table: &str,
    ) -> sqlx::Result<(Location, Vec<String>)> {
        let location = Location {
            qualified_name: table.to_owned(),
            role: Role::default(),
        };
        Ok((location, Vec::new()))
    }

    /// A file can always be reached.
    async fn probe(&self) -> sqlx::Result<()> {
        Ok(())
    }
}

impl FilePool {
    /// Waits until no other command of this process writes.
    async fn write_permit(&self, limit: Duration) -> sqlx::Result<WritePermit> {
        let permit = timeout(limit, Arc::clone(&self.writer).lock_owned()).await;
        permit.map(Some).map_err(|_| busy())
    }
}

/// `acquire` tests its connection. If it were dropped during this test, it would close the
/// connection, and a database in memory would be lost. So it runs in a task, which always finishes.
async fn acquire_in_task<T: Send + 'static>(
    limit: Duration,
    acquire: impl Future<Output = sqlx::Result<T>> + Send + 'static,
) -> sqlx::Result<T> {
    match timeout(limit, tokio::spawn(acquire)).await {
        Err(_) | Ok(Ok(Err(sqlx::Error::PoolTimedOut))) => Err(busy()),
        Ok(acquired) => acquired.unwrap_or(Err(sqlx::Error::PoolClosed)),
    }
}

/// The lock for all writers of this file in this process, even if they use different pools.
fn writer_of(file: &Path) -> Arc<Mutex<()>> {
    static WRITERS: Lazy<parking_lot::Mutex<HashMap<PathBuf, Arc<Mutex<()>>>>> =
        Lazy::new(parking_lot::Mutex::default);
    // With the name "" or ":memory:", each pool has a database of its own.
    if let Some("" | ":memory:") = file.to_str() {
        return Arc::default();
    }
    let file = fs::canonicalize(file).unwrap_or_else(|_| file.to_owned());
    Arc::clone(WRITERS.lock().entry(file).or_default())
}
