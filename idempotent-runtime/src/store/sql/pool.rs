//! Where commands and transactions get their connections, and the queue for writers of SQLite.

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
use scopeguard::guard;
use sqlx::{AssertSqlSafe, Connection as _, Pool, SqlSafeStr, Transaction, pool::PoolConnection};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    select,
    sync::{Mutex, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore},
    time::{sleep, timeout},
};

use super::{
    connection::{ConnectionGuard, TIMEOUT, within},
    dialect::Dialect,
    own_pool::OwnPool,
    queries::SqlDatabase,
    unstable::close,
};
use crate::{
    clock::{self, Instant},
    settings::IsolationLevel,
    store::probe,
};

/// How long a command waits for a free connection, or until it may write to the SQLite file. This
/// is shorter than `TIMEOUT`, so that the error names the reason.
pub(crate) const COMMAND_QUEUE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a transaction waits for a connection, or until it may write to the SQLite file. The
/// pool of the application may have a shorter limit.
pub(crate) const TRANSACTION_QUEUE_TIMEOUT: Duration = Duration::from_mins(1);
/// The connections beside the pool for commands that find the pool full.
const SPARE_CONNECTIONS: u32 = 3;
/// If the pool needs longer than this to open or test a connection, a second connection shows
/// whether the server is down.
const PROBE_AFTER: Duration = Duration::from_millis(250);
/// How often a command or a probe looks for an idle connection in the pool.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A command fails if the server takes longer to accept a new connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Makes PostgreSQL end a transaction if its client has disconnected, even while the transaction
/// waits for a lock. Some servers reject this statement.
const CHECK_CLIENT: &str = "SET LOCAL client_connection_check_interval = 2000";

#[derive(Debug)]
pub(crate) struct SqlPool<DB: SqlDatabase> {
    /// The pool of the application.
    pub(super) pool: Pool<DB>,
    spare: OwnPool<DB>,
    spare_permits: Arc<Semaphore>,
    /// Locked while this process writes to SQLite, which allows one writer at a time. Others wait
    /// here without a connection, and do not get the error "database is locked".
    writer: Arc<Mutex<()>>,
    /// The last time when a command or a transaction got a connection.
    last_acquired: parking_lot::Mutex<Option<Instant>>,
    /// `CHECK_CLIENT`, if the server supports it.
    checks_clients: OnceLock<&'static str>,
}

/// The permit to write to SQLite, until this is dropped. `None` with PostgreSQL, which allows many
/// writers at a time.
pub(crate) type WritePermit = Option<OwnedMutexGuard<()>>;

impl<DB: SqlDatabase> SqlPool<DB> {
    pub(crate) fn new(pool: Pool<DB>) -> Self {
        Self {
            writer: writer_of(DB::file(&pool)),
            pool,
            spare: OwnPool::new(SPARE_CONNECTIONS),
            spare_permits: Arc::new(Semaphore::new(SPARE_CONNECTIONS as usize)),
            last_acquired: parking_lot::Mutex::default(),
            checks_clients: OnceLock::new(),
        }
    }

    pub(crate) fn max_connections(&self) -> u32 {
        self.pool.options().get_max_connections()
    }

    /// A connection for a command that only reads. Waits up to `limit`.
    pub(crate) async fn reader(&self, limit: Duration) -> sqlx::Result<ConnectionGuard<DB>> {
        let acquired = async {
            if DB::DIALECT == Dialect::Sqlite {
                return Ok(ConnectionGuard::new(self.acquire_from_sqlite().await?));
            }
            while let Some(permit) = self.spare_permit().await {
                match self.acquire_own(&self.spare).await {
                    Ok(spare) => return Ok(ConnectionGuard::new(spare).with_permit(permit)),
                    // The server accepts no further connection, but a spare one is free now.
                    Err(_) if self.spare.has_idle_connection() => {}
                    Err(_) => break,
                }
            }
            let acquired = self.supervise(&self.pool, || self.pool.acquire());
            Ok(ConnectionGuard::new(acquired.await?))
        };
        self.queue(limit, acquired).await
    }

    /// A connection for a command that may write. Waits up to `limit` for the permit, and again for
    /// the connection.
    pub(crate) async fn writer(
        &self,
        limit: Duration,
    ) -> sqlx::Result<(ConnectionGuard<DB>, WritePermit)> {
        let permit = self.write_permit(limit).await?;
        Ok((self.reader(limit).await?, permit))
    }

    /// A connection to PostgreSQL from `own`, which no other command uses.
    pub(super) async fn own(&self, own: &OwnPool<DB>) -> sqlx::Result<ConnectionGuard<DB>> {
        let acquired = self.queue(COMMAND_QUEUE_TIMEOUT, self.acquire_own(own));
        acquired.await.map(ConnectionGuard::new)
    }

    /// Begins a transaction on a connection of the application's pool.
    ///
    /// It sets a mark that disappears when the transaction ends. So the commit notices if a handler
    /// has ended the transaction itself. PostgreSQL also ends the transaction if no statement
    /// arrives for `idle_timeout`.
    pub(crate) async fn begin(
        &self,
        idle_timeout: Duration,
        isolation: Option<IsolationLevel>,
    ) -> sqlx::Result<(Transaction<'static, DB>, WritePermit)> {
        if DB::DIALECT == Dialect::Sqlite {
            return self.begin_on_sqlite().await;
        }
        let statement = format!(
            include_str!("postgres/begin.sql"),
            isolation = match isolation {
                None => "",
                Some(IsolationLevel::ReadCommitted) => "ISOLATION LEVEL READ COMMITTED",
                Some(IsolationLevel::RepeatableRead) => "ISOLATION LEVEL REPEATABLE READ",
                Some(IsolationLevel::Serializable) => "ISOLATION LEVEL SERIALIZABLE",
            },
            idle_timeout_ms = idle_timeout.as_millis(),
            check_client = self.checks_clients.get().unwrap_or(&""),
        );
        let begun = self.supervise(&self.pool, || async {
            let begun = Box::pin(self.pool.begin_with(AssertSqlSafe(statement.as_str())));
            guard(begun, close::<DB>).as_mut().await
        });
        Ok((self.queue(TRANSACTION_QUEUE_TIMEOUT, begun).await?, None))
    }

    /// Finds out whether the server can end a transaction after its client has disconnected.
    pub(crate) async fn prepare_transactions(&self) {
        let tried = async {
            let mut transaction = self.pool.begin().await?;
            DB::run(&mut transaction, CHECK_CLIENT.into_sql_str()).await
        };
        if DB::DIALECT == Dialect::Postgres && within(TIMEOUT, tried).await.is_ok() {
            self.checks_clients.get_or_init(|| CHECK_CLIENT);
        }
    }

    /// With SQLite, waits until no other command of this process writes.
    async fn write_permit(&self, limit: Duration) -> sqlx::Result<WritePermit> {
        if DB::DIALECT == Dialect::Postgres {
            return Ok(None);
        }
        let permit = timeout(limit, Arc::clone(&self.writer).lock_owned()).await;
        permit.map(Some).map_err(|_| busy())
    }

    /// Waits up to `limit` for a connection.
    async fn queue<T>(
        &self,
        limit: Duration,
        acquired: impl Future<Output = sqlx::Result<T>>,
    ) -> sqlx::Result<T> {
        match timeout(limit, acquired).await {
            Ok(Err(sqlx::Error::PoolTimedOut)) | Err(_) => {}
            Ok(Err(error)) => return Err(self.identify_tls_error(error)),
            Ok(Ok(connection)) => {
                *self.last_acquired.lock() = Some(clock::now());
                return Ok(connection);
            }
        }
        // This command got no connection in time. If another one got a connection in the last
        // second, the pool is only busy. Otherwise the database may be down, which is another
        // error.
        let is_recent = |acquired: Instant| acquired.elapsed() < Duration::from_secs(1);
        if DB::DIALECT == Dialect::Sqlite || self.last_acquired.lock().is_some_and(is_recent) {
            return Err(busy());
        }
        Err(sqlx::Error::PoolTimedOut)
    }

    /// `try_acquire` takes a free connection without a test, which a file does not need. `acquire`
    /// tests the connection. If it were dropped during this test, it would close the connection,
    /// and a database in memory would be lost. So it runs in a task, which always finishes.
    async fn acquire_from_sqlite(&self) -> sqlx::Result<PoolConnection<DB>> {
        if let Some(connection) = self.pool.try_acquire() {
            return Ok(connection);
        }
        let acquired = tokio::spawn(self.pool.acquire()).await;
        acquired.unwrap_or(Err(sqlx::Error::PoolClosed))
    }

    /// Takes its connection like [`acquire_from_sqlite`](Self::acquire_from_sqlite).
    async fn begin_on_sqlite(&self) -> sqlx::Result<(Transaction<'static, DB>, WritePermit)> {
        /// A plain `BEGIN` can fail at its first write if another transaction writes. Each
        /// transaction of SQLite is serializable.
        const BEGIN: &str = "BEGIN IMMEDIATE; SAVEPOINT idempotent";
        let permit = self.write_permit(TRANSACTION_QUEUE_TIMEOUT).await?;
        if let Some(transaction) = within(TIMEOUT, self.pool.try_begin_with(BEGIN)).await? {
            return Ok((transaction, permit));
        }
        let pool = self.pool.clone();
        let begun = async move { Ok((pool.begin_with(BEGIN).await?, permit)) };
        let begun = tokio::spawn(begun);
        let begun = async { begun.await.unwrap_or(Err(sqlx::Error::PoolClosed)) };
        self.queue(TRANSACTION_QUEUE_TIMEOUT, begun).await
    }

    /// Returns the permit for a spare connection while the pool is full. Returns `None` as soon as
    /// the pool has room, or if other commands keep all spare connections for too long.
    ///
    /// This chooses a pool before it asks for a connection. If both pools were asked, the slower
    /// one would close the connection that it is testing.
    async fn spare_permit(&self) -> Option<OwnedSemaphorePermit> {
        let has_room = async {
            while is_full(&self.pool) {
                sleep(IDLE_POLL_INTERVAL).await;
            }
        };
        let permit = async {
            // A pool that is full only for a moment is no reason for a login.
            if !self.spare.has_idle_connection() {
                sleep(IDLE_POLL_INTERVAL).await;
            }
            Arc::clone(&self.spare_permits).acquire_owned().await
        };
        select! {
            biased;
            () = has_room => None,
            permit = timeout(COMMAND_QUEUE_TIMEOUT / 2, permit) => permit.ok()?.ok(),
        }
    }

    /// The caller must have the right to one connection of `own`.
    async fn acquire_own(&self, own: &OwnPool<DB>) -> sqlx::Result<PoolConnection<DB>> {
        let mut pool = own.beside(&self.pool);
        if is_full(&pool) {
            // The connection is on its way back to the pool, unless it has died on this way.
            let returned = timeout(CONNECT_TIMEOUT, self.supervise(&pool, || pool.acquire()));
            if let Ok(connection) = returned.await {
                return connection;
            }
            own.reset();
            pool = own.beside(&self.pool);
        }
        self.supervise(&pool, || pool.acquire()).await
    }

    /// Runs `acquire`, which takes a connection to PostgreSQL from `pool`. Replaces dead
    /// connections, and fails early if the server is down. `sqlx` would wait until its
    /// `acquire_timeout` in both cases.
    async fn supervise<T, F: Future<Output = sqlx::Result<T>>>(
        &self,
        pool: &Pool<DB>,
        acquire: impl Fn() -> F,
    ) -> sqlx::Result<T> {
        loop {
            let idle = pool.num_idle();
            let size = pool.size();
            // The pool opens new connections, not this function, because the application may have
            // given the pool hooks that prepare them. `Box::pin`, because this future has 9 KB, and
            // each command would have to copy it.
            let mut acquired = Box::pin(acquire());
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
                return within(TIMEOUT, acquired).await;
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
            let mut connection = ConnectionGuard::<DB>::new(connection);
            let reply = within(PROBE_AFTER, connection.ping()).await;
            connection.finish(reply).is_ok()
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
}

fn is_full<DB: SqlDatabase>(pool: &Pool<DB>) -> bool {
    pool.num_idle() == 0 && pool.size() >= pool.options().get_max_connections()
}

fn busy() -> sqlx::Error {
    io::Error::from(io::ErrorKind::ResourceBusy).into()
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
