//! The application's pool, with timeouts and a queue for writers.

use std::{
    collections::HashMap,
    fs, io,
    path::PathBuf,
    pin::pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::FutureExt as _;
use once_cell::sync::Lazy;
use scopeguard::{ScopeGuard, guard};
use sqlx::{AssertSqlSafe, Connection as _, Pool, SqlSafeStr, Transaction, pool::PoolConnection};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    runtime::{Builder, Handle},
    select,
    sync::{Mutex, OwnedMutexGuard},
    time::{sleep, timeout},
};

use super::{dialect::SqlDatabase, errors::SqlErrorKind, inspection::inspect};
use crate::{
    clock::{self, Instant},
    settings::IsolationLevel,
    store::probe,
};

/// How long a command may take, including the time until a connection is free.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);
/// How long a command waits for a free connection, or until it may write to the SQLite file. This
/// is shorter than `TIMEOUT`, so that the error names the reason.
pub(crate) const COMMAND_QUEUE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a transaction waits for a connection, or until it may write to the SQLite file. The
/// pool of the application may have a shorter limit.
pub(crate) const TRANSACTION_QUEUE_TIMEOUT: Duration = Duration::from_mins(1);
/// A command that waits longer than this for the pool can also use the spare connection, which is
/// not part of the pool.
const SPARE_AFTER: Duration = Duration::from_millis(25);
/// If the pool needs longer than this to open or test a connection, a second connection shows
/// whether the server is down.
const PROBE_AFTER: Duration = Duration::from_millis(250);
/// How often a probe looks for an idle connection in the pool.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A command fails if the server takes longer to accept a new connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a connection waits for the reply to a cancelled command. Then it is closed.
const RETURN_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct SqlPool<DB: SqlDatabase> {
    pub(super) pool: Pool<DB>,
    /// Locked while this process writes to SQLite, which allows one writer at a time. Others wait
    /// here without a connection, and do not get the error "database is locked".
    writer: Arc<Mutex<()>>,
    /// The last time when a connection was taken from the pool.
    last_acquired: parking_lot::Mutex<Option<Instant>>,
    /// A second pool with one connection, for commands that wait too long for the first pool. It is
    /// opened when it is first needed.
    spare: OnceLock<Pool<DB>>,
    /// The statement that makes the server end a transaction whose client has disconnected, if the
    /// server supports this.
    checks_clients: OnceLock<&'static str>,
    /// The name of a table that no command may use before it has passed its inspection.
    uninspected: parking_lot::Mutex<Option<String>>,
}

/// The permit to write to SQLite, until this is dropped. `None` with PostgreSQL, which allows many
/// writers at a time.
pub(crate) type WritePermit = Option<OwnedMutexGuard<()>>;

impl<DB: SqlDatabase> SqlPool<DB> {
    pub(crate) fn new(pool: Pool<DB>) -> Self {
        Self {
            writer: writer_of(DB::file(&pool)),
            pool,
            last_acquired: parking_lot::Mutex::default(),
            spare: OnceLock::new(),
            checks_clients: OnceLock::new(),
            uninspected: parking_lot::Mutex::default(),
        }
    }

    pub(crate) fn max_connections(&self) -> u32 {
        self.pool.options().get_max_connections()
    }

    /// Takes a connection from the pool. If all connections are in use, this waits up to `limit`.
    pub(crate) async fn connection(&self, limit: Duration) -> sqlx::Result<PoolConnection<DB>> {
        let acquired = async {
            let mut acquired = pin!(self.acquire());
            // Only short commands may use the spare connection, which is not part of the pool. A
            // longer `limit` is for transactions, which would keep this connection for too long.
            if DB::ONE_WRITER || limit > COMMAND_QUEUE_TIMEOUT {
                return acquired.await;
            }
            if let Ok(connection) = timeout(SPARE_AFTER, &mut acquired).await {
                return connection;
            }
            select! {
                biased;
                connection = &mut acquired => connection,
                Ok(connection) = Box::pin(self.spare().acquire()) => Ok(connection),
            }
        };
        match timeout(limit, acquired).await {
            Ok(Err(sqlx::Error::PoolTimedOut)) | Err(_) => {}
            Ok(connection) => {
                let connection = connection.map_err(|error| self.identify_tls_error(error))?;
                *self.last_acquired.lock() = Some(clock::now());
                let Some(table) = self.uninspected.lock().clone() else {
                    return Ok(connection);
                };
                // `Box::pin`, because this future is large and rarely needed.
                return Box::pin(self.inspect(connection, &table)).await;
            }
        }
        // This command got no connection in time. If another one got a connection in the last
        // second, the pool is only busy. Otherwise the database may be down, which is another
        // error.
        let is_recent = |acquired: Instant| acquired.elapsed() < Duration::from_secs(1);
        if DB::ONE_WRITER || self.last_acquired.lock().is_some_and(is_recent) {
            return Err(io::Error::from(io::ErrorKind::ResourceBusy).into());
        }
        Err(sqlx::Error::PoolTimedOut)
    }

    /// Inspects the table on the next connection, and again until it passes. So a database that is
    /// down at start-up is checked before its first use.
    pub(super) fn require_inspection(&self, table: String) {
        *self.uninspected.lock() = Some(table);
    }

    async fn inspect(
        &self,
        connection: PoolConnection<DB>,
        table: &str,
    ) -> sqlx::Result<PoolConnection<DB>> {
        let mut connection = guard(connection, |failed| drop(ConnectionGuard(failed)));
        // Several commands may inspect the table at the same time. Only the first one logs.
        if let Some(warnings) = within(TIMEOUT, inspect::<DB>(&mut connection, table)).await?
            && self.uninspected.lock().take().is_some()
        {
            for warning in warnings {
                tracing::warn!("check the table {table}: {warning}");
            }
        }
        Ok(ScopeGuard::into_inner(connection))
    }

    /// A connection for commands that wait too long for the pool. Handlers can use the whole pool
    /// for a long time, but claims must still be renewed. Otherwise a retry would run at the same
    /// time.
    fn spare(&self) -> &Pool<DB> {
        let current = || self.pool.connect_options().as_ref().clone();
        let spare = self.spare.get_or_init(|| {
            let options = self
                .pool
                .options()
                .clone()
                .min_connections(0)
                .max_connections(1);
            options.connect_lazy_with(current())
        });
        // The application may have changed the options, for example to rotate a password.
        spare.set_connect_options(current());
        spare
    }

    async fn acquire(&self) -> sqlx::Result<PoolConnection<DB>> {
        let pool = &self.pool;
        if DB::ONE_WRITER {
            // For SQLite. `try_acquire` takes a free connection without a test, which a file does
            // not need. `acquire` tests the connection. If it were dropped during this test, it
            // would close the connection, and a database in memory would be lost. So it runs in a
            // task, which always finishes.
            if let Some(connection) = pool.try_acquire() {
                return Ok(connection);
            }
            let acquired = Handle::current().spawn(pool.acquire()).await;
            return acquired.unwrap_or(Err(sqlx::Error::PoolClosed));
        }
        loop {
            let idle = pool.num_idle();
            let size = pool.size();
            // The pool opens new connections, not this function, because the application may have
            // given the pool hooks that prepare them. `Box::pin`, because this future has 9 KB, and
            // each command would have to copy it.
            let mut acquired = Box::pin(pool.acquire());
            if let Some(connection) = acquired.as_mut().now_or_never() {
                return connection;
            }
            let is_testing = pool.num_idle() < idle;
            if !is_testing && pool.size() <= size {
                // All connections are in use.
                return acquired.await;
            }
            // The pool tests an idle connection or opens a new one. If this takes long, the
            // connection may be dead, or the server may be down. A second connection shows which of
            // the two is true.
            if let Ok(connection) = timeout(PROBE_AFTER, &mut acquired).await {
                return connection;
            }
            select! {
                biased;
                connection = &mut acquired => return connection,
                // `Box::pin`, because this future is large and rarely needed.
                login = within(CONNECT_TIMEOUT, Box::pin(self.log_in())) => login?,
            }
            if !is_testing {
                return acquired.await;
            }
            // The server accepts new connections, but the one from the pool does not answer. So it
            // is dead. Dropping `acquired` closes it.
        }
    }

    /// Logs in to PostgreSQL. A login has several round trips, and can hang although the server
    /// works. So if it takes long, other replies of the server count too.
    pub(super) async fn probe(&self) -> sqlx::Result<()> {
        let other_replies = async {
            sleep(PROBE_AFTER).await;
            let mut pinged = pin!(self.ping_any_connection());
            select! {
                () = &mut pinged => return,
                Ok(()) = begin_handshake(DB::tcp_address(&self.pool)) => probe::mark_reachable(),
            }
            pinged.await;
        };
        select! {
            biased;
            login = self.log_in() => login,
            () = other_replies => Ok(()),
        }
    }

    /// Returns when a connection of the pool has replied.
    async fn ping_any_connection(&self) {
        let replies = async |connection| {
            let mut connection = ConnectionGuard::<DB>(connection);
            within(PROBE_AFTER, connection.0.ping()).await.is_ok()
        };
        // If other tasks wait for the pool, a connection never becomes idle.
        let queued = async { replies(self.pool.acquire().await.ok()?).await.then_some(()) };
        // If nobody waits, `acquire` opens a new connection, which may hang like the login.
        let idle = async {
            loop {
                if let Some(connection) = self.pool.try_acquire()
                    && replies(connection).await
                {
                    return;
                }
                sleep(IDLE_POLL_INTERVAL).await;
            }
        };
        select! {
            Some(()) = Box::pin(queued) => {}
            () = idle => {}
        }
    }

    /// Checks that the server is reachable, on a connection outside of the pool.
    ///
    /// This connection must not run a statement. The hooks of the pool have not prepared it, and a
    /// full pooler accepts logins but queues statements.
    async fn log_in(&self) -> sqlx::Result<()> {
        let options = self.pool.connect_options();
        let login = DB::Connection::connect_with(&options).await;
        login
            .map(drop)
            .map_err(|error| self.identify_tls_error(error))
    }

    /// `sqlx` reports a rejected certificate and a missing certificate file as I/O errors. The
    /// missing file would look like the socket of a stopped server, so handlers would fail open.
    fn identify_tls_error(&self, error: sqlx::Error) -> sqlx::Error {
        use io::ErrorKind::{InvalidData, NotFound};
        match error {
            sqlx::Error::Io(error)
                if matches!(error.kind(), InvalidData | NotFound)
                    && DB::tcp_address(&self.pool).is_some() =>
            {
                sqlx::Error::Tls(error.into())
            }
            error => error,
        }
    }

    /// A connection for a command that only reads.
    pub(crate) async fn reader(&self, limit: Duration) -> sqlx::Result<ConnectionGuard<DB>> {
        self.connection(limit).await.map(ConnectionGuard)
    }

    /// A connection for a command that may write.
    pub(crate) async fn writer(
        &self,
        limit: Duration,
    ) -> sqlx::Result<(ConnectionGuard<DB>, WritePermit)> {
        let connection = self.connection(limit).await?;
        let (connection, permit) = self.write_permit(connection, limit).await?;
        Ok((ConnectionGuard(connection), permit))
    }

    /// With SQLite, waits until no other command of this process writes. If this takes time,
    /// `connection` goes back to the pool meanwhile, so that other commands can use it.
    pub(crate) async fn write_permit(
        &self,
        connection: PoolConnection<DB>,
        limit: Duration,
    ) -> sqlx::Result<(PoolConnection<DB>, WritePermit)> {
        if !DB::ONE_WRITER {
            return Ok((connection, None));
        }
        if let Ok(permit) = Arc::clone(&self.writer).try_lock_owned() {
            return Ok((connection, Some(permit)));
        }
        drop(connection);
        let Ok(permit) = timeout(limit, Arc::clone(&self.writer).lock_owned()).await else {
            return Err(io::Error::from(io::ErrorKind::ResourceBusy).into());
        };
        Ok((self.connection(limit).await?, Some(permit)))
    }

    /// Begins a transaction: see [`Dialect::begin`](super::dialect::Dialect::begin).
    pub(crate) async fn begin(
        &self,
        connection: PoolConnection<DB>,
        idle_timeout: Duration,
        isolation: Option<IsolationLevel>,
    ) -> sqlx::Result<(Transaction<'static, DB>, WritePermit)> {
        let (connection, permit) = self
            .write_permit(connection, TRANSACTION_QUEUE_TIMEOUT)
            .await?;
        let begin = DB::begin(idle_timeout, isolation);
        let check = self.checks_clients.get();
        let begin = AssertSqlSafe(format!("{begin}; {}", check.unwrap_or(&""))).into_sql_str();
        let transaction = Transaction::begin(connection, Some(begin));
        Ok((within_or_close::<DB, _>(transaction).await?, permit))
    }

    /// Finds out whether the server can end a transaction after its client has disconnected.
    pub(crate) async fn prepare_transactions(&self) {
        if let Some(check) = DB::CHECK_CLIENT {
            let tried = async {
                let mut transaction = self.pool.begin().await?;
                DB::run(&mut transaction, check.into_sql_str()).await
            };
            if within(TIMEOUT, tried).await.is_ok() {
                self.checks_clients.get_or_init(|| check);
            }
        }
    }
}

/// Asks PostgreSQL whether it supports TLS, and waits for the reply. This is the first round trip
/// of a login, which `sqlx` does not report. An open socket would prove nothing, because the kernel
/// also accepts connections for a frozen server.
async fn begin_handshake(address: Option<(String, u16)>) -> io::Result<()> {
    /// <https://www.postgresql.org/docs/current/protocol-message-formats.html>
    const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];
    let mut socket = TcpStream::connect(address.ok_or(io::ErrorKind::Unsupported)?).await?;
    socket.write_all(&SSL_REQUEST).await?;
    socket.read_u8().await.map(drop)
}

/// A connection for a command that may be cancelled.
///
/// The pool takes a connection back after all commands are answered. A dead connection never
/// answers, so it is closed after `RETURN_TIMEOUT`. Otherwise it would keep its place in the pool
/// until the network reports an error.
pub(crate) struct ConnectionGuard<DB: SqlDatabase>(pub(crate) PoolConnection<DB>);

impl<DB: SqlDatabase> ConnectionGuard<DB> {
    /// Closes the connection if the server rejects writes. After a failover, an old connection may
    /// lead to a server that is now a read-only replica.
    pub(crate) fn close_if_read_only<T>(mut self, reply: sqlx::Result<T>) -> sqlx::Result<T> {
        if let Err(error) = &reply
            && SqlErrorKind::of(error) == SqlErrorKind::ReadOnly
        {
            self.close();
        }
        reply
    }

    pub(crate) fn close(&mut self) {
        // Dropping this future closes the connection at once. `PoolConnection::close` would first
        // send a message to the server.
        drop(self.0.return_to_pool());
    }
}

impl<DB: SqlDatabase> Drop for ConnectionGuard<DB> {
    fn drop(&mut self) {
        // A connection to SQLite is never closed here, because a database in memory would be lost
        // with its last connection.
        if !DB::ONE_WRITER
            && let Ok(runtime) = Handle::try_current()
        {
            drop(runtime.spawn(timeout(RETURN_TIMEOUT, self.0.return_to_pool())));
        }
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
pub(crate) async fn within_or_close<DB: SqlDatabase, T>(
    command: impl Future<Output = sqlx::Result<T>>,
) -> sqlx::Result<T> {
    let mut command = guard(Box::pin(command), close::<DB>);
    within(TIMEOUT, &mut *command).await
}

/// Drops a transaction, or a future that owns one, and closes its connection. A plain `drop` would
/// return the connection to the pool, which would wait for its replies without a limit.
pub(crate) fn close<DB: SqlDatabase>(transaction: impl Sized) {
    /// A Tokio runtime that has ended. `sqlx` cannot close the connection of a transaction. It only
    /// starts a task that returns the connection to the pool. In this runtime the task is dropped
    /// immediately, which closes the connection.
    static ENDED_RUNTIME: Lazy<Option<Handle>> = Lazy::new(|| {
        let runtime = Builder::new_current_thread().build().ok()?;
        let handle = runtime.handle().clone();
        runtime.shutdown_background();
        Some(handle)
    });
    // Dropping the transaction in the ended runtime closes its connection. This is not done for
    // SQLite, because a database in memory would be lost with its last connection.
    let ended_runtime = ENDED_RUNTIME.as_ref().filter(|_| !DB::ONE_WRITER);
    let _context = ended_runtime.map(Handle::enter);
    drop(transaction);
}

/// The lock for all writers of this file in this process, even if they use different pools.
fn writer_of(file: Option<PathBuf>) -> Arc<Mutex<()>> {
    static WRITERS: Lazy<parking_lot::Mutex<HashMap<PathBuf, Arc<Mutex<()>>>>> =
        Lazy::new(parking_lot::Mutex::default);
    match file {
        // With the name "" or ":memory:", each pool has a database of its own.
        Some(file) if !matches!(file.to_str(), Some("" | ":memory:")) => {
            let file = fs::canonicalize(&file).unwrap_or(file);
            Arc::clone(WRITERS.lock().entry(file).or_default())
        }
        _ => Arc::default(),
    }
}
