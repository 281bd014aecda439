//! The table: its name, and how it is created and upgraded.

use std::{borrow::Cow, error::Error as _, fmt, time::Duration};

use sqlx::{AssertSqlSafe, Connection, Pool, SqlSafeStr, SqlStr};
use tokio::time::sleep;

use super::{
    dialect::{SqlDatabase, Value},
    errors::SqlErrorKind,
    pool::{TIMEOUT, within},
};
use crate::error::{Error, ErrorKind, StoreError};

/// The default name of the table. The SQL files contain this name, and [`Table::statement`]
/// replaces it if the application has chosen another name.
const DEFAULT_NAME: &str = "idempotency_records";
/// PostgreSQL cuts off names after 63 bytes, and the name of the index is eleven bytes longer than
/// the name of the table.
const MAX_NAME_LENGTH: usize = 50;

/// The pause after an attempt to upgrade a table. While an attempt waits for the transactions that
/// use the table, all new requests wait too. So it waits two seconds at most, and requests can
/// continue during the pause.
const UPGRADE_PAUSE: Duration = Duration::from_secs(2);
/// An attempt fails while a transaction uses the table. All attempts together take longer than a
/// minute, because the server ends the transaction of a handler that hangs after a minute.
const MAX_UPGRADE_ATTEMPTS: usize = 20;

/// The name of the table that a [`SqlStore`](super::SqlStore) uses. The default is
/// `idempotency_records`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table(Cow<'static, str>);

impl Default for Table {
    fn default() -> Self {
        Self::named(DEFAULT_NAME)
    }
}

impl Table {
    /// Uses the table with this name, such as `records`, or `billing.records` in the schema
    /// `billing` of PostgreSQL.
    ///
    /// # Errors
    ///
    /// [`Configuration`](ErrorKind::Configuration): the name, or its schema, does not have 1 to 50
    /// lower-case letters, digits and underscores, or begins with a digit.
    pub fn new(name: &str) -> Result<Self, Error> {
        let is_valid = |part: &str| {
            let is_plain = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_');
            part.len() <= MAX_NAME_LENGTH
                && part.bytes().all(is_plain)
                && part.starts_with(|first: char| !first.is_ascii_digit())
        };
        if name.split('.').count() > 2 || !name.split('.').all(is_valid) {
            return Err(Error::new(
                ErrorKind::Configuration,
                format!(
                    "{name:?} is not the name of a table: use 1 to {MAX_NAME_LENGTH} lower-case letters, digits and underscores, and write the name of a schema before a dot"
                ),
            ));
        }
        Ok(Self(name.to_owned().into()))
    }

    /// A table with a fixed name, which needs no check.
    pub(crate) fn named(name: &'static str) -> Self {
        Self(name.into())
    }

    /// Replaces the default table name in a statement with this name.
    pub(super) fn statement(&self, text: &'static str) -> SqlStr {
        if self.0 == DEFAULT_NAME {
            return text.into_sql_str();
        }
        // The name of an index has no schema: an index is always in the schema of its table.
        let name = self.0.rsplit('.').next().unwrap_or_default();
        let index = format!("\"{DEFAULT_NAME}_expires_at\"");
        let text = text.replace(&index, &format!("\"{name}_expires_at\""));
        let text = text.replace(&format!("\"{DEFAULT_NAME}\""), &self.to_string());
        AssertSqlSafe(text).into_sql_str()
    }
}

/// The name of the table as it appears in SQL.
impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.0.replace('.', "\".\""))
    }
}

/// Creates a table with `schema`, or adds the columns that a table of an earlier version lacks.
/// `columns` is a JSON array with the names of the newest columns. The statements of `upgrade` run
/// only if the table still lacks columns after `schema`.
pub(crate) async fn migrate<DB: SqlDatabase>(
    pool: &Pool<DB>,
    table: &Table,
    columns: &str,
    [schema, upgrade]: [SqlStr; 2],
) -> Result<(), Error> {
    let migrated = async {
        let name = table.to_string();
        let columns = [Value::Text(&name), Value::Text(columns)];
        // If no column is missing, nothing is done: the statements would wait for all transactions
        // that use the table.
        if !lacks_columns::<DB>(&mut *pool.acquire().await?, &columns).await? {
            return Ok(());
        }
        // If several replicas upgrade the table at the same time, the others wait here until this
        // transaction has ended.
        let mut transaction = pool.begin_with(DB::BEGIN_TO_MIGRATE).await?;
        let mut attempts = 1..MAX_UPGRADE_ATTEMPTS;
        while lacks_columns::<DB>(&mut transaction, &columns).await? {
            let mut attempt = transaction.begin().await?;
            let mut changed = DB::run(&mut attempt, schema.clone()).await;
            if changed.is_ok() && lacks_columns::<DB>(&mut attempt, &columns).await? {
                changed = DB::run(&mut attempt, upgrade.clone()).await;
            }
            match changed {
                Ok(()) => {
                    attempt.commit().await?;
                    break;
                }
                Err(error) if is_busy(&error) && attempts.next().is_some() => {
                    attempt.rollback().await?;
                    sleep(UPGRADE_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
        transaction.commit().await
    };
    migrated.await.map_err(|error: sqlx::Error| {
        let message = format!("the table {table} cannot be created or upgraded: {error}");
        Error::new(ErrorKind::Store, message)
    })
}

async fn lacks_columns<DB: SqlDatabase>(
    connection: &mut DB::Connection,
    columns: &[Value<'_>],
) -> sqlx::Result<bool> {
    let missing = DB::number(connection, &DB::MISSING_COLUMNS.into_sql_str(), columns).await?;
    Ok(missing > 0)
}

fn is_busy(error: &sqlx::Error) -> bool {
    SqlErrorKind::of(error) == SqlErrorKind::Busy
}

/// Checks the table when a service starts. Returns false if the database cannot be reached. This is
/// no error, so that the service can start.
///
/// # Errors
///
/// The database can be reached, but the table cannot be used.
pub(crate) async fn is_ready(
    table: &Table,
    check: impl Future<Output = Result<(), StoreError>>,
) -> Result<bool, Error> {
    // `Box::pin`, so that the future that starts the service stays small.
    let Err(error) = within(TIMEOUT, Box::pin(check)).await else {
        return Ok(true);
    };
    let reason = error.source().map(ToString::to_string).unwrap_or_default();
    let reason = format!("{error} ({reason})");
    if let SqlErrorKind::Outage | SqlErrorKind::NoFreeConnection | SqlErrorKind::Busy =
        SqlErrorKind::of_source(&error)
    {
        tracing::warn!("the service starts, but the table {table} cannot be reached yet: {reason}");
        return Ok(false);
    }
    let message = format!("the table {table} cannot be used: {reason}");
    Err(Error::new(ErrorKind::Store, message))
}
