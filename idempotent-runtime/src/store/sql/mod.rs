//! Claims and records in the application's own database, through its own pool.
//!
//! # The way of a write
//!
//! ```text
//! put, put_renewal, swap, remove
//!   │
//!   ▼
//! key_queue ──────── waits for the earlier writes of its key
//!   │
//!   ▼
//! group_commit ───── waits for the next batch ──► batch.sql
//!   │
//!   │ The batch has left the write out, or no batch is sent in time. A removal always goes on.
//!   ▼
//! new_key_limit ──── only a new key: waits for a permit
//!   │
//!   ▼
//! database ───────── waits for a connection ──► put.sql, swap.sql, delete.sql, remove.sql
//! ```
//!
//! The statements decide which entry may be written. A batch handles only the usual cases. The
//! application itself executes `record.sql`, if it completes a request in its own transaction.
//!
//! The folders `postgres` and `sqlite` have these statements. The connections come from the module
//! `database`.

#![cfg_attr(
    not(all(feature = "postgres", feature = "sqlite")),
    allow(dead_code, reason = "some items serve only one of the databases")
)]

#[cfg(feature = "postgres")]
mod own_transaction;
mod group_commit;
mod key_queue;
mod new_key_limit;
mod batch_statement;
mod entry_statements;
mod result_row;

use std::{any::Any, fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use parking_lot::Mutex;
use sqlx::{AssertSqlSafe, Pool, SqlSafeStr as _};

#[cfg(feature = "postgres")]
pub(crate) use self::own_transaction::RecordStatement;
use self::{
    batch_statement::Condition,
    entry_statements::{NewRow, PUT, Removal, reject},
    group_commit::BatchQueue,
    key_queue::{KeyQueues, Turn},
    new_key_limit::{NewKeyLimit, Priority},
    result_row::EntryRow,
};
use crate::{
    clock,
    database::{
        COMMAND_QUEUE_TIMEOUT, ConnectionGuard, Dialect, Migration, OwnConnections, PurgeLimit,
        Purged, Schema, SqlDatabase, SqlErrorKind, SqlPool, SqlTable, Statement, Table,
        WritePermit, check_table, login_failed, migration_file, migration_functions,
        retry_on_conflict, statement, unless_conflict,
    },
    error::{Error, StoreError},
    key::{Namespace, StorageKey},
    record::Token,
    store::{
        self, AgeRange, CallerId, Claim, Entry, EntryVersion, Fingerprint, JournalEntry,
        JournalList, JournalStats, Journals, ListPosition, Put, ScanSchedule, Store, Swap,
    },
};

/// A store in PostgreSQL. See [`SqlStore`].
#[cfg(feature = "postgres")]
pub type PostgresStore = SqlStore<sqlx::Postgres>;

/// A store in SQLite. See [`SqlStore`].
#[cfg(feature = "sqlite")]
pub type SqliteStore = SqlStore<sqlx::Sqlite>;

const TABLE: &str = "idempotency_records";
const SCHEMA: Schema = Schema {
    default_name: TABLE,
    version_prefix: "store_version_",
    files: &[migration_file!(1, "0001_create_store.sql")],
};
const RESTART_LEASE: Statement = statement!("restart_lease.sql");
const PURGE: Statement = statement!("purge.sql");
/// Limits how long an expired row stays if a purge has missed it.
const MAX_FULL_PURGE_PAUSE: Duration = Duration::from_mins(24);
/// The server ends a transaction after this time without a statement.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// The connections for commands outside of a batch, while the pool of the application is full.
const SPARE_CONNECTIONS: u32 = 3;

/// A store in a table of the application's database.
///
/// Use `PostgresStore` for replicas that share a server (feature `postgres`), and `SqliteStore` for
/// one machine (feature `sqlite`).
///
/// A first request sends two statements, and a replay sends one. Requests that write at the same
/// time share their statements and commits. A duplicate uses no connection while it waits. A
/// handler uses a connection only if it runs in a [transaction](crate::Tx). Clones share their
/// connections. If you have no pool of `sqlx` 0.9, use [`connect`](Self::connect).
///
/// ```no_run
/// # #[cfg(feature = "postgres")]
/// use idempotent_runtime::{Caller, IdempotencyRuntime, PostgresStore};
///
/// # #[cfg(feature = "postgres")]
/// # async fn start(pool: sqlx::PgPool) -> Result<(), idempotent_runtime::Error> {
/// PostgresStore::migrate(&pool).await?;
/// let runtime = IdempotencyRuntime::builder(Caller::subject())
///     .store(PostgresStore::new(pool, "orders-api").await?)
///     .build()?;
/// # drop(runtime);
/// # Ok(())
/// # }
/// ```
///
/// # The table
///
/// All services share one table. Its name is `idempotency_records`, unless you choose another
/// [`Table`]. It has a row for each key. The column `record` has three parts: a line with the token
/// and the fingerprint, a line of JSON with status and headers, and the unchanged body. The column
/// `journal` has the input and the steps of an unfinished workflow, as JSON. If this version cannot
/// read an entry, it never overwrites the entry, and requests with this key get a 503. The database
/// user needs the `SELECT`, `INSERT`, `UPDATE` and `DELETE` privileges.
///
/// Create and upgrade the table with [`migrate`](Self::migrate), or apply the [migration
/// files](crate::guide::upgrades#migrations) with your own tool. The store ignores expired rows,
/// and the runtime purges them periodically.
///
/// # PostgreSQL
///
/// The clock of the server measures the leases. [Server settings](crate::guide::servers) lists the
/// supported versions, and the settings that need your attention.
///
/// The store opens up to five [connections of its own](crate::guide::capacity#connections), with
/// the options and hooks of the pool.
///
/// While a backend process waits for a lock, it does not notice that its client has disconnected.
/// So abandoned backend processes pile up while the table is locked, for example by `VACUUM FULL`.
/// In the transactions of handlers, the library makes the server check every two seconds whether
/// the client is still connected. To get this check for the store's other commands too, connect
/// with `PgConnectOptions::options([("client_connection_check_interval", "2s")])`.
///
/// # SQLite
///
/// The store needs SQLite 3.42 or later, which `sqlx` includes. Only one transaction at a time can
/// write to a file. In one process, the transactions that this library begins wait for each other.
/// They wait for other processes for up to `busy_timeout`. Set `journal_mode` to WAL, so that
/// replays do not wait for writers. `migrate` and `new` reject
/// [some settings](crate::guide::servers#sqlite).
#[derive(Debug)]
pub struct SqlStore<DB: SqlDatabase> {
    pub(super) pool: Arc<DB::Pool>,
    pub(super) table: Arc<SqlTable>,
    queues: Arc<Queues>,
    purge_limit: Arc<PurgeLimit>,
    purge_scans: Arc<Mutex<ScanSchedule>>,
    namespace: Namespace,
    /// PostgreSQL ends the transaction of a handler after this time without a statement.
    pub(super) idle_timeout: Duration,
}

/// Where writes wait before they ask for a connection.
struct Queues {
    keys: Arc<KeyQueues>,
    batch: BatchQueue,
    new_keys: NewKeyLimit,
}

/// Shows no writes, because they contain responses.
impl fmt::Debug for Queues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queues").finish_non_exhaustive()
    }
}

impl<DB: SqlDatabase> SqlStore<DB> {
    /// Opens a pool of up to 16 connections, and calls [`migrate`](Self::migrate) and
    /// [`new`](Self::new). The application can use any data layer, and needs no dependency on
    /// `sqlx`.
    ///
    /// - PostgreSQL: `postgres://USER:PASSWORD@HOST:5432/DATABASE`. The guide explains
    ///   [TLS](crate::guide::servers#tls).
    /// - SQLite: `sqlite://app.db`. Add `?mode=rwc` to create a missing file. The journal mode of
    ///   the file is not changed.
    ///
    /// The database must be reachable, because this function may have to create the table. To start
    /// while the database is down, or to configure the pool, build a pool with the re-exported
    /// [`sqlx`] and call [`new`](Self::new).
    ///
    /// ```no_run
    /// # #[cfg(feature = "postgres")]
    /// # async fn start() -> Result<(), idempotent_runtime::Error> {
    /// use idempotent_runtime::PostgresStore;
    ///
    /// let store = PostgresStore::connect("postgres://orders@localhost/shop", "orders-api").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Configuration`](crate::ErrorKind::Configuration): the URL or the namespace is malformed.
    /// [`Store`](crate::ErrorKind::Store): connecting fails or takes more than five seconds, or the
    /// table cannot be migrated or used. Errors never quote the URL, which may contain a password.
    pub async fn connect(url: &str, namespace: &str) -> Result<Self, Error> {
        // Checked first, so that an invalid call creates nothing.
        Namespace::new(namespace)?;
        // `Box::pin`, so that the future that starts the service stays small.
        let pool = Box::pin(DB::open_pool(url)).await?;
        Self::migrate(&pool).await?;
        Self::new(pool, namespace).await
    }

    /// Returns the pool of this store, to share with an `Outbox` or an `Inbox`.
    #[must_use]
    pub fn pool(&self) -> &Pool<DB> {
        self.pool.application()
    }

    migration_functions!(SCHEMA);

    /// Creates a store that uses the table `idempotency_records`.
    ///
    /// The `namespace` separates services that share a table. It has 1 to 64 characters of
    /// printable ASCII, without spaces and braces. All replicas of a service use the same
    /// namespace.
    ///
    /// If the database cannot be reached, this function logs a warning and succeeds, so that the
    /// service can start.
    ///
    /// # Errors
    ///
    /// [`Configuration`](crate::ErrorKind::Configuration): the namespace is malformed.
    /// [`Store`](crate::ErrorKind::Store): the table is missing or too old, the database
    /// rejects access to it, a [setting](crate::guide::servers) is unsafe, or TLS is misconfigured.
    pub async fn new(pool: Pool<DB>, namespace: &str) -> Result<Self, Error> {
        Self::with_table(pool, namespace, Table::named(TABLE)).await
    }

    /// Like [`new`](Self::new), with a custom table.
    ///
    /// # Errors
    ///
    /// Same as [`new`](Self::new).
    pub async fn with_table(pool: Pool<DB>, namespace: &str, table: Table) -> Result<Self, Error> {
        let own = OwnConnections {
            for_batches: DB::Pool::CONCURRENT_BATCHES,
            spare: SPARE_CONNECTIONS,
        };
        let store = Self {
            pool: Arc::new(DB::Pool::new(pool, own)),
            table: Arc::new(SqlTable::new::<DB>(&SCHEMA, table)?),
            queues: Arc::new(Queues {
                keys: Arc::default(),
                batch: BatchQueue::new(own.for_batches),
                new_keys: NewKeyLimit::new(),
            }),
            purge_limit: Arc::new(PurgeLimit::new(DB::MAX_PURGED_ROWS)),
            purge_scans: Arc::new(Mutex::new(ScanSchedule::new(MAX_FULL_PURGE_PAUSE))),
            namespace: Namespace::new(namespace)?,
            idle_timeout: IDLE_TIMEOUT,
        };
        let check = async {
            let (mut connection, _permit) = store.writer().await?;
            let checked = store.check(&mut connection).await;
            connection.finish(checked)
        };
        check_table(&*store.pool, &store.table, check).await?;
        Ok(store)
    }

    /// Removes all expired rows in batches, and returns their number. The runtime does this
    /// periodically. Several processes may do it at the same time.
    ///
    /// # Errors
    ///
    /// The database cannot be reached, or rejects the command.
    pub async fn purge(&self) -> Result<u64, StoreError> {
        let mut all = 0;
        while let purged @ 1.. = self.purge_batch(|| AgeRange::ALL).await?.rows {
            all += purged;
        }
        Ok(all)
    }

    /// Removes rows that have expired `ages` ago. Skips those that another transaction is changing.
    async fn purge_batch(&self, ages: impl Fn() -> AgeRange + Copy) -> Result<Purged, StoreError> {
        let purge = |limit: u32| async move {
            let (mut connection, _permit) = self.writer().await?;
            let AgeRange { min, max } = ages();
            // Not prepared, because the table may grow a lot until the next purge.
            let purge = PURGE
                .sql::<DB>()
                .replace("$1", &limit.to_string())
                .replace("$2", &min.as_secs_f64().to_string())
                .replace("$3", &max.as_secs_f64().to_string());
            let purged = DB::run(&mut connection, self.table.statement(&purge)).await;
            connection.finish_after_rollback(purged).await
        };
        let purged =
            retry_while_none(|| async { Ok(unless_conflict(self.purge_limit.run(purge).await)?) });
        Ok(purged.await?.unwrap_or_default())
    }

    /// Fails if the table lacks columns, or if the database user may not write to it. Writes
    /// nothing.
    async fn check(&self, connection: &mut DB::Connection) -> Result<(), StoreError> {
        let put = self.sql(PUT);
        // `EXPLAIN` takes only one statement, but the text for SQLite has two. The second statement
        // is the insert.
        let insert = put.as_str().rsplit(';').next().unwrap_or_default();
        let key = StorageKey::from_bytes([0; 32]);
        let claim = Entry::Claim(Claim {
            token: Token::unique(),
            fingerprint: Fingerprint::from_parts(0, [0; 32]),
            lease: Duration::ZERO,
        });
        let row = NewRow::of(&claim);
        let values = row.values("", &key, Duration::ZERO);
        let delete = format!("DELETE FROM {} WHERE false", self.table);
        if DB::DIALECT == Dialect::Sqlite {
            // Only a write shows that the file is read-only. It comes first, because it also makes
            // the connection read a changed schema, which `EXPLAIN` does not.
            DB::run(connection, AssertSqlSafe(delete.as_str()).into_sql_str()).await?;
        }
        DB::explain(connection, insert, &values).await?;
        Ok(DB::explain(connection, &delete, &[]).await?)
    }

    async fn reader(&self) -> sqlx::Result<ConnectionGuard<DB>> {
        self.table.locate(&*self.pool).await?;
        self.pool.reader(COMMAND_QUEUE_TIMEOUT).await
    }

    async fn writer(&self) -> sqlx::Result<(ConnectionGuard<DB>, WritePermit)> {
        self.table.locate(&*self.pool).await?;
        self.pool.writer(COMMAND_QUEUE_TIMEOUT).await
    }

    async fn put_with_priority(
        &self,
        priority: Priority,
        key: &StorageKey,
        entry: &Entry,
        lifetime: Duration,
    ) -> store::Result<Put> {
        let turn = self.queues.keys.turn(key).await;
        if let Some(rejection) = turn.shared_rejection(entry) {
            return Ok(rejection);
        }
        let mut put = self.put_in_batch(priority, &turn, entry, lifetime).await?;
        if put.is_none() {
            put = retry_while_none(|| self.put_alone(priority, key, entry, lifetime)).await?;
        }
        let put = put.unwrap_or(Put::Locked);
        turn.share(&put);
        if let Put::Rejected {
            stored: Entry::Claim(other),
        } = &put
            && let Entry::Claim(claim) = entry
            && other.lease > claim.lease
        {
            self.restart_late_lease(key, other.lease).await;
        }
        Ok(put)
    }

    /// On SQLite, a request whose key is taken need not wait for the writers of the file. So it
    /// reads first. A renewal or a record is rarely rejected, and must not wait for these reads.
    async fn reject_early(
        &self,
        priority: Priority,
        key: &StorageKey,
        entry: &Entry,
    ) -> store::Result<Option<Put>> {
        if DB::DIALECT == Dialect::Postgres || priority == Priority::Running {
            return Ok(None);
        }
        let mut connection = self.reader_for_new_key().await?;
        self.find_rejection(&mut connection, key, entry).await
    }

    /// Returns `None` if the entry must be written alone.
    async fn put_in_batch(
        &self,
        priority: Priority,
        turn: &Arc<Turn>,
        entry: &Entry,
        lifetime: Duration,
    ) -> store::Result<Option<Put>> {
        let key = &turn.key;
        if let Entry::Claim(_) = entry
            && let Some(rejection) = self.reject_early(priority, key, entry).await?
        {
            return Ok(Some(rejection));
        }
        let row = self.write_in_batch(turn, priority, Condition::FreeOrOwnClaim, entry, lifetime);
        Ok(match row.await? {
            Some(EntryRow::Written(row)) => Some(Put::Written {
                replaced: row.replaced.map(|_| entry.token()),
            }),
            Some(EntryRow::Found(row)) => reject(entry, Some(self.read(key, *row)?)),
            None => None,
        })
    }

    /// Returns `None` after a write conflict.
    async fn put_alone(
        &self,
        priority: Priority,
        key: &StorageKey,
        entry: &Entry,
        lifetime: Duration,
    ) -> store::Result<Option<Put>> {
        if let Some(rejection) = self.reject_early(priority, key, entry).await? {
            return Ok(Some(rejection));
        }
        let (mut connection, _permit) = match priority {
            Priority::Running => self.writer().await?,
            Priority::NewKey => self.writer_for_new_key().await?,
        };
        match self.write(&mut connection, key, entry, lifetime).await {
            // After a failover, an old connection may lead to a server that is now a read-only
            // replica. A record or a claim that is stored there still answers this request. Then
            // the connection is closed, so that the next command gets a new one.
            Err(error) if SqlErrorKind::of_source(&error) == SqlErrorKind::ReadOnly => {
                let rejection = self.find_rejection(&mut connection, key, entry).await;
                connection.close();
                rejection?.map(Some).ok_or(error)
            }
            put => connection.finish(put),
        }
    }

    /// Returns `None` if the entry must be written alone.
    async fn swap_in_batch(
        &self,
        turn: &Arc<Turn>,
        expected: EntryVersion,
        new: &Entry,
        lifetime: Duration,
    ) -> store::Result<Option<Swap>> {
        let condition = Condition::Stored(expected);
        let row = self.write_in_batch(turn, Priority::Running, condition, new, lifetime);
        Ok(match row.await? {
            Some(EntryRow::Written(row)) => Some(Swap::Written { at: row.at }),
            Some(EntryRow::Found(row)) => {
                let stored = self.read(&turn.key, *row)?;
                let is_locked = stored.version() == expected;
                let stored = Some(stored);
                (!is_locked).then_some(Swap::Rejected { stored })
            }
            None => None,
        })
    }

    /// If the clock of the database was set back after another request had written its claim, this
    /// claim would be valid for too long. So this function starts its lease again at the current
    /// time.
    async fn restart_late_lease(&self, key: &StorageKey, lease_left: Duration) {
        let restarted = async {
            let (mut connection, _permit) = self.writer().await?;
            let restart = self.sql(RESTART_LEASE);
            let restarted = DB::execute(&mut connection, &restart, &self.primary_key(key)).await;
            unless_conflict(connection.finish(restarted))
        };
        match restarted.await {
            Ok(Some(1..)) => tracing::warn!(
                %key,
                "the clock of the database was set back: a claim would have lasted for another \
                 {lease_left:?}, so it now ends after one lease from now"
            ),
            // The clock was not set back. The other request only has a longer `lease` than this
            // request.
            Ok(_) => {}
            // This error is only logged, because the reply to this request does not depend on the
            // lease. The next request with this key tries again to shorten the lease.
            Err(error) => tracing::debug!(
                %key,
                "the clock of the database may have been set back, so a claim may last too long, \
                 and its lease could not be corrected: {error}"
            ),
        }
    }
}

#[cfg(feature = "postgres")]
impl PostgresStore {
    /// Sets the idle timeout of a handler's transaction. The server aborts a transaction that is
    /// idle for longer, so a hung process does not block its key forever. Default: one minute.
    ///
    /// The statement of a [`PreparedRecord`](crate::PreparedRecord) sets this timeout for the rest
    /// of the application's transaction, unless that transaction already has an
    /// `idle_in_transaction_session_timeout`.
    ///
    /// # Errors
    ///
    /// [`Configuration`](crate::ErrorKind::Configuration) unless the timeout is between 1 ms and 24
    /// days.
    pub fn try_idle_timeout(mut self, timeout: Duration) -> Result<Self, Error> {
        // PostgreSQL takes milliseconds in an `i32`, and zero turns the timeout off.
        let bounds = Duration::from_millis(1)..=Duration::from_hours(24 * 24);
        self.idle_timeout =
            crate::settings::in_bounds("PostgresStore::try_idle_timeout", timeout, bounds)?;
        Ok(self)
    }
}

#[async_trait]
impl<DB: SqlDatabase> Store for SqlStore<DB> {
    async fn get(&self, key: &StorageKey) -> store::Result<Option<Entry>> {
        let mut connection = self.reader().await?;
        let found = self.find(&mut connection, key).await;
        connection.finish(found)
    }

    async fn get_for_worker(&self, key: &StorageKey) -> store::Result<Option<Entry>> {
        // On SQLite, a batch would wait for the write lock, and a read needs no round trip.
        if DB::DIALECT == Dialect::Postgres
            && let Some(entry) = self.read_in_batch(key).await?
        {
            return Ok(Some(entry));
        }
        self.get(key).await
    }

    async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> store::Result<Put> {
        let priority = match entry {
            Entry::Record { .. } => Priority::Running,
            Entry::Claim(_) | Entry::Journal(_) => Priority::NewKey,
        };
        self.put_with_priority(priority, key, &entry, lifetime)
            .await
    }

    async fn put_renewal(&self, key: &StorageKey, claim: Claim) -> store::Result<Put> {
        let entry = Entry::Claim(claim);
        self.put_with_priority(Priority::Running, key, &entry, claim.lease)
            .await
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>, StoreError> {
        let _turn = self.queues.keys.turn(key).await;
        let removed = retry_while_none(|| async move {
            let (mut connection, _permit) = self.writer().await?;
            let removal = self.remove_claim(&mut connection, key, token).await;
            match connection.finish(removal)? {
                Removal::Done { previous } => Ok(Some(previous)),
                Removal::Conflict => Ok(None),
            }
        });
        removed.await?.ok_or_else(|| {
            StoreError::busy(
                "the claim was not removed, because of repeated write conflicts on its row",
            )
        })
    }

    fn journals(&self) -> Option<&dyn Journals> {
        Some(self)
    }

    async fn probe(&self) -> Result<(), StoreError> {
        self.pool.probe().await.map_err(login_failed)
    }

    async fn purge(&self) -> Result<u64, StoreError> {
        let scans = self.purge_scans.lock().next_round();
        let mut all = 0;
        for scan in scans {
            let began = clock::now();
            let purged = self.purge_batch(|| scan.ages()).await;
            let mut schedule = self.purge_scans.lock();
            let purged = purged.inspect_err(|_| schedule.failed(scan, began.elapsed()))?;
            all += purged.rows;
            if purged.has_more {
                // The next purge repeats this scan.
                break;
            }
            schedule.succeeded(scan, began.elapsed());
        }
        Ok(all)
    }

    fn timeout(&self) -> Duration {
        DB::COMMAND_TIMEOUT
    }
}

#[async_trait]
impl<DB: SqlDatabase> Journals for SqlStore<DB> {
    async fn swap(
        &self,
        key: &StorageKey,
        expected: EntryVersion,
        new: Option<Entry>,
        lifetime: Duration,
    ) -> store::Result<Swap> {
        let turn = self.queues.keys.turn(key).await;
        if let Some(new) = &new
            && let Some(swap) = self.swap_in_batch(&turn, expected, new, lifetime).await?
        {
            return Ok(swap);
        }
        let swap = retry_while_none(|| async {
            let (mut connection, _permit) = self.writer().await?;
            let swap = self
                .compare_and_set(&mut connection, key, expected, new.as_ref(), lifetime)
                .await;
            match connection.finish(swap) {
                Err(error) if SqlErrorKind::of_source(&error) == SqlErrorKind::Conflict => Ok(None),
                swap => swap,
            }
        });
        swap.await?
            .ok_or_else(|| StoreError::busy("an open transaction has locked the entry"))
    }

    async fn list(
        &self,
        list: JournalList,
        after: ListPosition,
        limit: usize,
    ) -> store::Result<Vec<(StorageKey, JournalEntry)>> {
        let mut connection = self.reader().await?;
        let page = self
            .list_journals(&mut connection, list, after, limit)
            .await;
        connection.finish(page)
    }

    async fn list_due(
        &self,
        workflow: &str,
        ages: AgeRange,
        after: ListPosition,
        limit: usize,
    ) -> store::Result<Vec<ListPosition>> {
        let mut connection = self.reader().await?;
        let page = self
            .list_due_positions(&mut connection, workflow, ages, after, limit)
            .await;
        connection.finish(page)
    }

    async fn count_open(&self, caller: CallerId) -> store::Result<usize> {
        let mut connection = self.reader().await?;
        let count = self.count_by_caller(&mut connection, caller).await;
        connection.finish(count)
    }

    async fn stats(&self) -> store::Result<JournalStats> {
        let mut connection = self.reader().await?;
        let stats = self.read_stats(&mut connection).await;
        connection.finish(stats)
    }

    fn namespace(&self) -> &str {
        self.namespace.as_str()
    }

    fn sql_store(&self) -> Option<&dyn Any> {
        Some(self)
    }
}

/// For commands that return `None` after a write conflict.
async fn retry_while_none<T, F>(command: impl Fn() -> F) -> F::Output
where
    F: Future<Output = store::Result<Option<T>>>,
{
    retry_on_conflict(command, |reply| matches!(reply, Ok(None))).await
}

impl<DB: SqlDatabase> Clone for SqlStore<DB> {
    fn clone(&self) -> Self {
        Self {
            pool: Arc::clone(&self.pool),
            table: Arc::clone(&self.table),
            queues: Arc::clone(&self.queues),
            purge_limit: Arc::clone(&self.purge_limit),
            purge_scans: Arc::clone(&self.purge_scans),
            namespace: self.namespace.clone(),
            idle_timeout: self.idle_timeout,
        }
    }
}
