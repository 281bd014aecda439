//! Sends the statement that leases the due messages, and reads how far it has searched for them.

use std::sync::Arc;

use sqlx::SqlStr;

use crate::{
    database::{Columns, Dialect, FromColumns, SqlDatabase},
    messages::{
        outcome::Failure,
        table_access::{Statement, TableAccess, Value, statement},
    },
};

const LEASE: Statement = statement!("lease.sql" in "sql");
/// On SQLite, an `UPDATE` that changes no row cannot report how many keys it has visited. So this
/// statement searches first, with the same parameters.
const FIND_DUE: Statement = Statement::common(include_str!("sql/sqlite/find_due.sql"));

pub(super) struct Leased<Row> {
    pub(super) rows: Vec<Row>,
    /// How many ordering keys the search through all keys has visited.
    pub(super) visited_keys: u32,
}

/// Leases the messages that are due, so that other replicas do not publish them too. The `values` are:
/// `$1` the namespace, `$2` the maximum number of messages, `$3` the id of the relay, `$4` the
/// length of the lease, `$5` the maximum size of all bodies, `$6` the `Search::first_key`, `$7`
/// `SUSPECT_CRASHES`, `$8` the reason for a takeover, `$9` the maximum size of one body, `$10` the
/// `Search::active_keys`, `$11` the `Search::oldest_messages`.
pub(super) async fn run<DB: SqlDatabase, Row: FromColumns>(
    database: &Arc<TableAccess<DB>>,
    values: &[Value<'_>],
) -> Result<Leased<Row>, Failure> {
    if DB::DIALECT == Dialect::Sqlite {
        return run_on_sqlite(database, values).await;
    }
    let rows: Vec<PostgresRow<Row>> = database.write(LEASE, values, DB::fetch).await?;
    Ok(Leased {
        visited_keys: rows.first().map_or(0, |row| row.visited_keys),
        rows: rows.into_iter().filter_map(|row| row.leased).collect(),
    })
}

async fn run_on_sqlite<DB: SqlDatabase, Row: FromColumns>(
    database: &Arc<TableAccess<DB>>,
    values: &[Value<'_>],
) -> Result<Leased<Row>, Failure> {
    // If the closure borrowed the database, the compiler could not prove that its future is `Send`.
    let owned = Arc::clone(database);
    let find_and_lease =
        async move |connection: &mut DB::Connection, find: &SqlStr, values: &[Value<'_>]| {
            let found: Vec<DueIds> = DB::fetch(connection, find, values).await?;
            let DueIds { ids, visited_keys } = found.into_iter().next().unwrap_or_default();
            let mut rows = Vec::new();
            if let Some(ids) = ids {
                let lease = owned.table.statement(LEASE.sql::<DB>());
                let values = [values, &[Value::Text(&ids)]].concat();
                rows = DB::fetch(connection, &lease, &values).await?;
            }
            Ok(Leased { rows, visited_keys })
        };
    database.write(FIND_DUE, values, find_and_lease).await
}

/// A row of [`LEASE`] on PostgreSQL.
struct PostgresRow<Row> {
    leased: Option<Row>,
    visited_keys: u32,
}

impl<Row: FromColumns> FromColumns for PostgresRow<Row> {
    fn from_columns(row: &impl Columns) -> sqlx::Result<Self> {
        let id: Option<i64> = row.column("id")?;
        Ok(Self {
            leased: id.map(|_| Row::from_columns(row)).transpose()?,
            visited_keys: visited_keys(row)?,
        })
    }
}

/// The row of [`FIND_DUE`].
#[derive(Default)]
struct DueIds {
    /// A JSON list. `None` if no message is due.
    ids: Option<String>,
    visited_keys: u32,
}

impl FromColumns for DueIds {
    fn from_columns(row: &impl Columns) -> sqlx::Result<Self> {
        Ok(Self {
            ids: row.column("ids")?,
            visited_keys: visited_keys(row)?,
        })
    }
}

fn visited_keys(row: &impl Columns) -> sqlx::Result<u32> {
    let keys: i64 = row.column("visited_keys")?;
    Ok(keys.try_into().unwrap_or(u32::MAX))
}
