//! Sends statements to PostgreSQL or SQLite. The statements differ, but their placeholders have the
//! same values in the same order.

use std::{
    future::ready,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use sqlx::{
    AssertSqlSafe, ColumnIndex, Database, Decode, Encode, Executor, FromRow, IntoArguments, Pool,
    Row as _, SqlSafeStr as _, SqlStr, Type, database::HasStatementCache, query::Query,
};

use crate::{clock, settings::IsolationLevel};

/// A database that can keep claims, records and messages: `Postgres` or `Sqlite`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot keep claims, records and messages",
    note = "the database must be `Postgres` or `Sqlite`: turn on the feature `postgres` or `sqlite` of `idempotent-runtime`"
)]
#[expect(private_bounds, reason = "no other crate may implement this trait")]
pub trait SqlDatabase: Statements {}

/// Makes SQLite turn each commit of a connection into a rollback, until it is released. Dropping it
/// does not release it, because a statement may still be running.
pub(crate) struct CommitGuard {
    may_commit: Arc<AtomicBool>,
}

impl CommitGuard {
    pub(crate) fn release(self) {
        self.may_commit.store(true, Ordering::Release);
    }
}

/// The statements and properties in which PostgreSQL and SQLite differ.
pub(crate) trait Dialect: Database {
    /// True for SQLite, where only one transaction can write at a time.
    const ONE_WRITER: bool;

    const SCHEMA: &'static str;
    /// Returns the entry under a key.
    const FIND: &'static str;
    /// Writes an entry if it may replace the stored one. Returns the entry that was stored before.
    /// If the new entry was written, another row says so: see [`EntryRow`].
    const PUT: &'static str;
    /// Claims a new key in a transaction. This is faster than `PUT`, which follows if this
    /// statement writes nothing.
    const CLAIM: Option<&'static str>;
    /// Removes a claim by its token. Returns the entry that was stored before. If the claim was
    /// removed, a second row says so: see [`EntryRow`].
    const REMOVE: &'static str;
    /// Replaces an entry that has the expected version.
    const SWAP: &'static str;
    /// Deletes an entry that has the expected version.
    const DELETE: &'static str;
    const LIST_JOURNALS: &'static str;
    const LIST_DUE: &'static str;
    /// Returns the role and the `search_path` of the connection, and the schema of the table `$1`.
    /// `None` if the database has neither schemas nor roles.
    const LOCATE: Option<&'static str>;
    /// Switches to the role `$1` and its `search_path` `$2` until the end of the transaction.
    /// Returns the previous role, the previous `search_path`, and the new role.
    const SET_ROLE: Option<&'static str>;
    /// Fails if the application has ended a transaction that was begun with [`begin`](Self::begin).
    /// Otherwise does the same as `SET_ROLE`.
    const CHECK_OPEN: &'static str;
    const COMPLETE: &'static str;
    const RESTART_LEASE: &'static str;
    const PURGE: &'static str;
    /// Returns what is wrong with the table `$1` and with the server, as JSON.
    const INSPECT: Option<&'static str> = None;

    /// Begins a transaction that creates a table. Only one such transaction runs at a time.
    const BEGIN_TO_MIGRATE: &'static str;
    /// Counts the columns of the table `$1` that have the name `$2`, or all if `$2` is NULL.
    const COUNT_COLUMNS: &'static str;
    /// Makes the server end a transaction if its client has disconnected, even while the
    /// transaction waits for a lock. Some servers reject this statement.
    const CHECK_CLIENT: Option<&'static str>;
    /// Commits a transaction that was begun with [`begin`](Self::begin). Unlike the commit of
    /// `sqlx`, this fails if the handler has already ended the transaction itself. `sqlx` does not
    /// know about this commit, and sends a harmless rollback afterwards.
    const COMMIT: &'static str;

    /// Begins a transaction, and sets a mark that disappears when the transaction ends. So
    /// [`COMMIT`](Self::COMMIT) notices if the handler has ended the transaction itself. PostgreSQL
    /// also ends the transaction if no statement arrives for `idle_timeout`.
    fn begin(idle_timeout: Duration, isolation: Option<IsolationLevel>) -> String;

    /// After some errors, SQLite rolls back the whole transaction and returns to autocommit. If a
    /// handler ignored the error, its next write would be committed, and again by each retry.
    /// PostgreSQL rejects further statements by itself.
    fn prevent_commits(
        _: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<Option<CommitGuard>>> + Send {
        ready(Ok(None))
    }

    /// The file of an SQLite database. `None` for PostgreSQL.
    fn file(_: &Pool<Self>) -> Option<PathBuf> {
        None
    }

    /// The host and the port of the server. `None` for a file and for a Unix socket.
    fn tcp_address(_: &Pool<Self>) -> Option<(String, u16)> {
        None
    }

    fn rows_affected(result: &Self::QueryResult) -> u64;
}

/// Joins `find.sql` and `$statement` into a single statement, to save a round trip.
#[cfg(feature = "postgres")]
macro_rules! after_find {
    ($statement:literal) => {
        concat!(
            "WITH found AS MATERIALIZED (",
            include_str!("postgres/find.sql"),
            "), written AS (",
            include_str!($statement),
            ")\n",
            include_str!("postgres/found_or_written.sql"),
        )
    };
}

#[cfg(feature = "postgres")]
impl SqlDatabase for sqlx::Postgres {}

#[cfg(feature = "postgres")]
impl Dialect for sqlx::Postgres {
    const ONE_WRITER: bool = false;
    const SCHEMA: &'static str = include_str!("postgres/schema.sql");
    const FIND: &'static str = include_str!("postgres/find.sql");
    const PUT: &'static str = after_find!("postgres/put.sql");
    const CLAIM: Option<&'static str> = Some(include_str!("postgres/claim.sql"));
    const REMOVE: &'static str = after_find!("postgres/remove.sql");
    const SWAP: &'static str = include_str!("postgres/swap.sql");
    const DELETE: &'static str = include_str!("postgres/delete.sql");
    const LIST_JOURNALS: &'static str = include_str!("postgres/list.sql");
    const LIST_DUE: &'static str = include_str!("postgres/list_due.sql");
    const LOCATE: Option<&'static str> = Some(include_str!("postgres/locate.sql"));
    const SET_ROLE: Option<&'static str> = Some(include_str!("postgres/set_role.sql"));
    const CHECK_OPEN: &'static str = concat!(
        include_str!("postgres/set_role.sql"),
        include_str!("postgres/check_open.sql")
    );
    const COMPLETE: &'static str = include_str!("postgres/complete.sql");
    const RESTART_LEASE: &'static str = include_str!("postgres/restart_lease.sql");
    const PURGE: &'static str = include_str!("postgres/purge.sql");
    const INSPECT: Option<&'static str> = Some(include_str!("postgres/inspect.sql"));
    const BEGIN_TO_MIGRATE: &'static str = include_str!("postgres/begin_migration.sql");
    const COUNT_COLUMNS: &'static str = include_str!("postgres/count_columns.sql");
    const CHECK_CLIENT: Option<&'static str> =
        Some("SET LOCAL client_connection_check_interval = 2000");
    const COMMIT: &'static str = concat!(
        "SELECT 1\n",
        include_str!("postgres/check_open.sql"),
        ";\n",
        include_str!("postgres/commit.sql")
    );

    fn begin(idle_timeout: Duration, isolation: Option<IsolationLevel>) -> String {
        format!(
            include_str!("postgres/begin.sql"),
            isolation = match isolation {
                None => "",
                Some(IsolationLevel::ReadCommitted) => "ISOLATION LEVEL READ COMMITTED",
                Some(IsolationLevel::RepeatableRead) => "ISOLATION LEVEL REPEATABLE READ",
                Some(IsolationLevel::Serializable) => "ISOLATION LEVEL SERIALIZABLE",
            },
            idle_timeout_ms = idle_timeout.as_millis()
        )
    }

    fn tcp_address(pool: &Pool<Self>) -> Option<(String, u16)> {
        let options = pool.connect_options();
        let host = options.get_host();
        // An IPv6 address from a URL has brackets.
        let address = (host.trim_matches(['[', ']']).to_owned(), options.get_port());
        (options.get_socket().is_none() && !host.starts_with('/')).then_some(address)
    }

    fn rows_affected(result: &Self::QueryResult) -> u64 {
        result.rows_affected()
    }
}

#[cfg(feature = "sqlite")]
impl SqlDatabase for sqlx::Sqlite {}

#[cfg(feature = "sqlite")]
impl Dialect for sqlx::Sqlite {
    const ONE_WRITER: bool = true;
    const SCHEMA: &'static str = include_str!("sqlite/schema.sql");
    const FIND: &'static str = include_str!("sqlite/find.sql");
    const PUT: &'static str = concat!(
        include_str!("sqlite/find.sql"),
        ";",
        include_str!("sqlite/put.sql")
    );
    const CLAIM: Option<&'static str> = None;
    const REMOVE: &'static str = concat!(
        include_str!("sqlite/find.sql"),
        ";",
        include_str!("sqlite/remove.sql")
    );
    const SWAP: &'static str = include_str!("sqlite/swap.sql");
    const DELETE: &'static str = include_str!("sqlite/delete.sql");
    const LIST_JOURNALS: &'static str = include_str!("sqlite/list.sql");
    const LIST_DUE: &'static str = include_str!("sqlite/list_due.sql");
    const LOCATE: Option<&'static str> = None;
    const SET_ROLE: Option<&'static str> = None;
    const CHECK_OPEN: &'static str = "RELEASE idempotent; SAVEPOINT idempotent";
    const COMPLETE: &'static str = include_str!("sqlite/complete.sql");
    const RESTART_LEASE: &'static str = include_str!("sqlite/restart_lease.sql");
    const PURGE: &'static str = include_str!("sqlite/purge.sql");
    const BEGIN_TO_MIGRATE: &'static str = "BEGIN IMMEDIATE";
    const COUNT_COLUMNS: &'static str = include_str!("sqlite/count_columns.sql");
    const CHECK_CLIENT: Option<&'static str> = None;
    const COMMIT: &'static str = "RELEASE idempotent; COMMIT";

    /// `IMMEDIATE`, because a plain `BEGIN` can fail at its first write if another transaction
    /// writes. Each transaction of SQLite is serializable.
    fn begin(_: Duration, _: Option<IsolationLevel>) -> String {
        "BEGIN IMMEDIATE; SAVEPOINT idempotent".to_owned()
    }

    async fn prevent_commits(
        connection: &mut Self::Connection,
    ) -> sqlx::Result<Option<CommitGuard>> {
        let may_commit = Arc::new(AtomicBool::new(false));
        let guard = CommitGuard {
            may_commit: Arc::clone(&may_commit),
        };
        // The hook stays on the connection, because removing it would cost another round trip.
        let hook = move || may_commit.load(Ordering::Acquire);
        connection.lock_handle().await?.set_commit_hook(hook);
        Ok(Some(guard))
    }

    fn file(pool: &Pool<Self>) -> Option<PathBuf> {
        Some(pool.connect_options().get_filename().to_owned())
    }

    fn rows_affected(result: &Self::QueryResult) -> u64 {
        result.rows_affected()
    }
}

/// The value for a placeholder in a statement, such as `$1`.
#[derive(Clone, Copy)]
pub(crate) enum Value<'a> {
    Text(&'a str),
    OptionalText(Option<&'a str>),
    Bytes(&'a [u8]),
    OptionalBytes(Option<&'a [u8]>),
    Number(i64),
    OptionalNumber(Option<i64>),
    /// PostgreSQL gets this time as a number of seconds, and SQLite as a number of milliseconds.
    Time(Duration),
    OptionalTime(Option<Duration>),
}

/// A row that a statement about entries returns.
pub(crate) enum EntryRow {
    /// The entry that was stored before the statement.
    Found(Box<FoundRow>),
    /// The statement has written.
    Written {
        /// The token of another request whose claim was replaced.
        replaced: Option<Vec<u8>>,
    },
}

/// The columns of `find.sql`. Times are in milliseconds.
pub(crate) struct FoundRow {
    pub(super) token: Vec<u8>,
    pub(super) key: Vec<u8>,
    pub(super) fingerprint: Vec<u8>,
    pub(super) lease_left: Option<i64>,
    pub(super) record: Option<Vec<u8>>,
    pub(super) journal: Option<Vec<u8>>,
    pub(super) journal_state: Option<String>,
    pub(super) caller: Option<Vec<u8>>,
    pub(super) opened_at: Option<i64>,
    pub(super) written_at: Option<i64>,
    pub(super) workflow: Option<String>,
    pub(super) due_in: Option<i64>,
    pub(super) read_at: i64,
}

/// A row of the table `outbox_messages`.
pub(crate) struct OutboxRow {
    pub(crate) id: i64,
    /// How many relays in a row have crashed while they published the message.
    pub(crate) crashes: i64,
    /// An error if a column has a value of the wrong type, which SQLite allows.
    pub(crate) message: sqlx::Result<StoredMessage>,
}

pub(crate) struct StoredMessage {
    pub(crate) message_id: String,
    pub(crate) event_type: String,
    /// `None` if the body is too large to be read.
    pub(crate) body: Option<Vec<u8>>,
    /// A JSON list of pairs.
    pub(crate) headers: String,
    pub(crate) ordering_key: Option<String>,
    pub(crate) failures: i64,
    /// How long the message has waited for a consumer with a handler.
    pub(crate) unhandled_ms: i64,
}

/// Sends a statement with its values.
//
// Implemented for every `Dialect`, so that the list of bounds below is written only once.
pub(crate) trait Statements: Dialect {
    fn entries(
        connection: &mut Self::Connection,
        statement: &SqlStr,
        values: &[Value<'_>],
    ) -> impl Future<Output = sqlx::Result<Vec<EntryRow>>> + Send;

    fn messages(
        connection: &mut Self::Connection,
        statement: &SqlStr,
        values: &[Value<'_>],
    ) -> impl Future<Output = sqlx::Result<Vec<OutboxRow>>> + Send;

    /// Returns the columns `due_at` and `key` of each row.
    fn due_times(
        connection: &mut Self::Connection,
        statement: &SqlStr,
        values: &[Value<'_>],
    ) -> impl Future<Output = sqlx::Result<Vec<(i64, Vec<u8>)>>> + Send;

    /// Returns the text column `json` of each row.
    fn json_rows(
        connection: &mut Self::Connection,
        statement: &SqlStr,
        values: &[Value<'_>],
    ) -> impl Future<Output = sqlx::Result<Vec<String>>> + Send;

    /// Returns the first three strings in the only row, if there is a row.
    fn three_strings(
        connection: &mut Self::Connection,
        statement: &SqlStr,
        values: &[Value<'_>],
    ) -> impl Future<Output = sqlx::Result<Option<(String, String, String)>>> + Send;

    /// Returns the number in the only row, or zero if there is no row.
    fn number(
        connection: &mut Self::Connection,
        statement: &SqlStr,
        values: &[Value<'_>],
    ) -> impl Future<Output = sqlx::Result<i64>> + Send;

    /// Fails if the statement could not run, but does not run it.
    fn explain(
        connection: &mut Self::Connection,
        statement: &str,
        values: &[Value<'_>],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Returns how many rows were written.
    fn execute(
        connection: &mut Self::Connection,
        statement: &SqlStr,
        values: &[Value<'_>],
    ) -> impl Future<Output = sqlx::Result<u64>> + Send;

    /// Runs statements without placeholders.
    fn run(
        connection: &mut Self::Connection,
        statements: SqlStr,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    fn query(statement: &SqlStr, values: &[Value<'_>]) -> Query<'static, Self, Self::Arguments>;
}

// These functions call `fetch_all` even for a single row. With SQLite, `fetch_one` stops after the
// first row. But SQLite commits a statement only after its last row, so an error of this commit
// would not be reported.
impl<DB> Statements for DB
where
    DB: Dialect<Arguments: IntoArguments<DB>> + HasStatementCache,
    for<'c> &'c mut DB::Connection: Executor<'c, Database = DB>,
    for<'v> Option<&'v str>: Encode<'v, DB> + Type<DB>,
    for<'v> Option<&'v [u8]>: Encode<'v, DB> + Type<DB>,
    for<'v> Option<i64>: Encode<'v, DB> + Type<DB>,
    for<'v> Option<f64>: Encode<'v, DB> + Type<DB>,
    for<'n> &'n str: ColumnIndex<DB::Row>,
    for<'r> bool: Decode<'r, DB> + Type<DB>,
    for<'r> i64: Decode<'r, DB> + Type<DB>,
    for<'r> String: Decode<'r, DB> + Type<DB>,
    for<'r> Vec<u8>: Decode<'r, DB> + Type<DB>,
    for<'r> (i64,): FromRow<'r, DB::Row>,
    for<'r> (String, String, String): FromRow<'r, DB::Row>,
{
    async fn entries(
        connection: &mut DB::Connection,
        statement: &SqlStr,
        values: &[Value<'_>],
    ) -> sqlx::Result<Vec<EntryRow>> {
        let rows = Self::query(statement, values).fetch_all(connection).await?;
        let read = |row: &DB::Row| {
            if row.try_get("is_written")? {
                return Ok(EntryRow::Written {
                    replaced: row.try_get("token")?,
                });
            }
            Ok(EntryRow::Found(Box::new(FoundRow {
                token: row.try_get("token")?,
                key: row.try_get("key")?,
                fingerprint: row.try_get("fingerprint")?,
                lease_left: row.try_get("lease_left")?,
                record: row.try_get("record")?,
                journal: row.try_get("journal")?,
                journal_state: row.try_get("journal_state")?,
                caller: row.try_get("caller")?,
                opened_at: row.try_get("opened_at")?,
                written_at: row.try_get("written_at")?,
                workflow: row.try_get("workflow")?,
                due_in: row.try_get("due_in")?,
                read_at: row.try_get("read_at")?,
            })))
        };
        rows.iter().map(read).collect()
    }

    async fn messages(
        connection: &mut DB::Connection,
        statement: &SqlStr,
        values: &[Value<'_>],
    ) -> sqlx::Result<Vec<OutboxRow>> {
        let rows = Self::query(statement, values).fetch_all(connection).await?;
        let read_message = |row: &DB::Row| {
            Ok(StoredMessage {
                message_id: row.try_get("message_id")?,
                event_type: row.try_get("event_type")?,
                body: row.try_get("body")?,
                headers: row.try_get("headers")?,
                ordering_key: row.try_get("ordering_key")?,
                failures: row.try_get("failures")?,
                unhandled_ms: row.try_get("unhandled_ms")?,
            })
        };
        let read = |row: &DB::Row| {
            Ok(OutboxRow {
                id: row.try_get("id")?,
                crashes: row.try_get("crashes")?,
                message: read_message(row),
            })
        };
        rows.iter().map(read).collect()
    }

    async fn due_times(
        connection: &mut DB::Connection,
        statement: &SqlStr,
        values: &[Value<'_>],
    ) -> sqlx::Result<Vec<(i64, Vec<u8>)>> {
        let rows = Self::query(statement, values).fetch_all(connection).await?;
        let read = |row: &DB::Row| Ok((row.try_get("due_at")?, row.try_get("key")?));
        rows.iter().map(read).collect()
    }

    async fn json_rows(
        connection: &mut DB::Connection,
        statement: &SqlStr,
        values: &[Value<'_>],
    ) -> sqlx::Result<Vec<String>> {
        let rows = Self::query(statement, values).fetch_all(connection).await?;
        // SQLite does not check that a text is valid UTF-8.
        let read = |row: &DB::Row| {
            let json: Vec<u8> = row.try_get_unchecked("json")?;
            Ok(String::from_utf8_lossy(&json).into_owned())
        };
        rows.iter().map(read).collect()
    }

    async fn three_strings(
        connection: &mut DB::Connection,
        statement: &SqlStr,
        values: &[Value<'_>],
    ) -> sqlx::Result<Option<(String, String, String)>> {
        let rows = Self::query(statement, values).fetch_all(connection).await?;
        rows.first().map(FromRow::from_row).transpose()
    }

    async fn number(
        connection: &mut DB::Connection,
        statement: &SqlStr,
        values: &[Value<'_>],
    ) -> sqlx::Result<i64> {
        let rows = Self::query(statement, values).fetch_all(connection).await?;
        rows.first()
            .map_or(Ok((0,)), FromRow::from_row)
            .map(|(number,)| number)
    }

    async fn explain(
        connection: &mut DB::Connection,
        statement: &str,
        values: &[Value<'_>],
    ) -> sqlx::Result<()> {
        let explain = AssertSqlSafe(format!("EXPLAIN {statement}")).into_sql_str();
        // SQLite does not prepare a cached `EXPLAIN` again after the schema has changed. It reads
        // freed memory instead, which can crash the process. PostgreSQL needs the cache: a pooler
        // may prepare an unnamed statement on one connection, and run it on another.
        let query = Self::query(&explain, values).persistent(!DB::ONE_WRITER);
        query.execute(connection).await.map(drop)
    }

    async fn execute(
        connection: &mut DB::Connection,
        statement: &SqlStr,
        values: &[Value<'_>],
    ) -> sqlx::Result<u64> {
        let result = Self::query(statement, values).execute(connection).await?;
        Ok(Self::rows_affected(&result))
    }

    async fn run(connection: &mut DB::Connection, statements: SqlStr) -> sqlx::Result<()> {
        sqlx::raw_sql(statements)
            .execute(connection)
            .await
            .map(drop)
    }

    fn query(statement: &SqlStr, values: &[Value<'_>]) -> Query<'static, DB, DB::Arguments> {
        values.iter().fold(
            sqlx::query(statement.clone()),
            |query, value| match *value {
                Value::Text(text) => query.bind(Some(text)),
                Value::OptionalText(text) => query.bind(text),
                Value::Bytes(bytes) => query.bind(Some(bytes)),
                Value::OptionalBytes(bytes) => query.bind(bytes),
                Value::Number(number) => query.bind(Some(number)),
                Value::OptionalNumber(number) => query.bind(number),
                Value::OptionalTime(None) => query.bind(None::<f64>),
                Value::Time(time) | Value::OptionalTime(Some(time)) if DB::ONE_WRITER => {
                    query.bind(Some(millis(time)))
                }
                Value::Time(time) | Value::OptionalTime(Some(time)) => {
                    query.bind(Some(bounded(time).as_secs_f64()))
                }
            },
        )
    }
}

/// Rounds up, so that no timeout ends too early.
fn millis(time: Duration) -> i64 {
    let millis = bounded(time).as_nanos().div_ceil(1_000_000);
    i64::try_from(millis).unwrap_or(i64::MAX)
}

/// Limits a duration, so that any database can add it to the current time without an overflow.
pub(crate) fn bounded(time: Duration) -> Duration {
    time.min(clock::FOREVER)
}
