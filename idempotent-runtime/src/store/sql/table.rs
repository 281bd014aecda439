//! The table: its name, and how it is created.

use std::{borrow::Cow, fmt};

use sqlx::{AssertSqlSafe, Pool, SqlSafeStr, SqlStr};

use super::dialect::{SqlDatabase, Value};
use crate::error::{Error, ErrorKind};

/// The default name of the table. The SQL files contain this name, and [`Table::statement`]
/// replaces it if the application has chosen another name.
const DEFAULT_NAME: &str = "idempotency_records";
/// PostgreSQL truncates names after 63 bytes, and the name of the index is eleven bytes longer than
/// the name of the table.
const MAX_NAME_LENGTH: usize = 50;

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
    /// Creates a table name, such as `records`, or `billing.records` in the schema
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
        let text = text.replace(&format!("\"{DEFAULT_NAME}_"), &format!("\"{name}_"));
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

/// Creates the table with `schema` if it is missing. Never changes or locks an existing table.
///
/// # Errors
///
/// The table cannot be created, or it exists and lacks one of the `columns`.
pub(crate) async fn migrate<DB: SqlDatabase>(
    pool: &Pool<DB>,
    table: &Table,
    columns: &[&str],
    schema: SqlStr,
) -> Result<(), Error> {
    let failed = |error: sqlx::Error| {
        let message = format!("the table {table} cannot be created: {error}");
        Error::new(ErrorKind::Store, message)
    };
    create_if_missing(pool, table, schema)
        .await
        .map_err(failed)?;
    let missing = missing_columns(pool, table, columns)
        .await
        .map_err(failed)?;
    if missing.is_empty() {
        return Ok(());
    }
    let message = format!(
        "the table {table} exists, but lacks columns ({}): `migrate` does not change an existing table. Change the table to match `SCHEMA`, or drop it if you no longer need its rows",
        missing.join(", ")
    );
    Err(Error::new(ErrorKind::Store, message))
}

async fn create_if_missing<DB: SqlDatabase>(
    pool: &Pool<DB>,
    table: &Table,
    schema: SqlStr,
) -> sqlx::Result<()> {
    // Even with `IF NOT EXISTS`, the schema would wait for all transactions that use the table.
    if count_columns::<DB>(&mut *pool.acquire().await?, table, None).await? > 0 {
        return Ok(());
    }
    // If several replicas start at the same time, one creates the table and the others wait here.
    let mut transaction = pool.begin_with(DB::BEGIN_TO_MIGRATE).await?;
    if count_columns::<DB>(&mut transaction, table, None).await? == 0 {
        DB::run(&mut transaction, schema).await?;
    }
    transaction.commit().await
}

async fn missing_columns<'a, DB: SqlDatabase>(
    pool: &Pool<DB>,
    table: &Table,
    columns: &[&'a str],
) -> sqlx::Result<Vec<&'a str>> {
    let mut connection = pool.acquire().await?;
    let mut missing = Vec::new();
    for &column in columns {
        if count_columns::<DB>(&mut connection, table, Some(column)).await? == 0 {
            missing.push(column);
        }
    }
    Ok(missing)
}

/// Counts the columns with this name, or all columns. A missing table has none.
async fn count_columns<DB: SqlDatabase>(
    connection: &mut DB::Connection,
    table: &Table,
    name: Option<&str>,
) -> sqlx::Result<i64> {
    let table = table.to_string();
    let values = [Value::Text(&table), Value::OptionalText(name)];
    DB::number(connection, &DB::COUNT_COLUMNS.into_sql_str(), &values).await
}
