//! Sends statements to PostgreSQL or SQLite, and reads their rows.

use std::time::Duration;

use sqlx::{
    AssertSqlSafe, ColumnIndex, Decode, Encode, Executor, FromRow, IntoArguments, Row as _,
    SqlSafeStr as _, SqlStr, Type, database::HasStatementCache, query::Query,
};

use super::dialect::{Dialect, Driver};
use crate::clock;

/// A database that can keep claims, records and messages: `Postgres` or `Sqlite`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot keep claims, records and messages",
    note = "the database must be `Postgres` or `Sqlite`: turn on the feature `postgres` or \
        `sqlite` of `idempotent-runtime`"
)]
#[expect(private_bounds, reason = "no other crate may implement this trait")]
pub trait SqlDatabase: Queries {}

#[cfg(feature = "postgres")]
impl SqlDatabase for sqlx::Postgres {}

#[cfg(feature = "sqlite")]
impl SqlDatabase for sqlx::Sqlite {}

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
    Written(WrittenRow),
}

impl EntryRow {
    pub(super) fn key(&self) -> &[u8] {
        match self {
            Self::Found(row) => &row.key,
            Self::Written(row) => &row.key,
        }
    }
}

pub(crate) struct WrittenRow {
    pub(super) key: Vec<u8>,
    /// The token of the claim that was replaced, if the statement reports it.
    pub(super) replaced: Option<Vec<u8>>,
    /// The time of the write, in milliseconds.
    pub(super) at: i64,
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
#[cfg(feature = "messages")]
pub(crate) struct OutboxRow {
    pub(crate) id: i64,
    /// How many relays in a row have crashed while they published the message.
    pub(crate) crashes: i64,
    /// An error if a column has a value of the wrong type, which SQLite allows.
    pub(crate) message: sqlx::Result<StoredMessage>,
}

#[cfg(feature = "messages")]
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
// Implemented for every `Driver`, so that the list of bounds below is written only once.
pub(crate) trait Queries: Driver {
    fn entries(
        connection: &mut Self::Connection,
        statement: &SqlStr,
        values: &[Value<'_>],
    ) -> impl Future<Output = sqlx::Result<Vec<EntryRow>>> + Send;

    #[cfg(feature = "messages")]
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

    /// Runs statements without placeholders, and returns how many rows were written. The statements
    /// are planned each time.
    fn run(
        connection: &mut Self::Connection,
        statements: SqlStr,
    ) -> impl Future<Output = sqlx::Result<u64>> + Send;

    fn query(statement: &SqlStr, values: &[Value<'_>]) -> Query<'static, Self, Self::Arguments>;
}

// These functions call `fetch_all` even for a single row. With SQLite, `fetch_one` stops after the
// first row. But SQLite commits a statement only after its last row, so an error of this commit
// would not be reported.
impl<DB> Queries for DB
where
    DB: Driver<Arguments: IntoArguments<DB>> + HasStatementCache,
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
                return Ok(EntryRow::Written(WrittenRow {
                    key: row.try_get("key")?,
                    replaced: row.try_get("token")?,
                    at: row.try_get("read_at")?,
                }));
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

    #[cfg(feature = "messages")]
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
        let query = Self::query(&explain, values).persistent(DB::DIALECT == Dialect::Postgres);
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

    async fn run(connection: &mut DB::Connection, statements: SqlStr) -> sqlx::Result<u64> {
        let result = sqlx::raw_sql(statements).execute(connection).await?;
        Ok(Self::rows_affected(&result))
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
                Value::Time(time) | Value::OptionalTime(Some(time)) => match DB::DIALECT {
                    Dialect::Postgres => query.bind(Some(bounded(time).as_secs_f64())),
                    Dialect::Sqlite => query.bind(Some(millis(time))),
                },
            },
        )
    }
}

/// Rounds up, so that no timeout ends too early.
pub(super) fn millis(time: Duration) -> i64 {
    let millis = bounded(time).as_nanos().div_ceil(1_000_000);
    i64::try_from(millis).unwrap_or(i64::MAX)
}

/// Limits a duration, so that any database can add it to the current time without an overflow.
fn bounded(time: Duration) -> Duration {
    time.min(clock::FOREVER)
}
