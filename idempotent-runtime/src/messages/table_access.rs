//! Reads and writes the table of an inbox or an outbox, in the database of the application.

use std::time::Duration;

use scopeguard::{ScopeGuard, guard};
use sqlx::{Pool, SqlStr};

use super::outcome::Failure;
pub(super) use crate::database::{Statement, TIMEOUT, Value, statement, within};
use crate::{
    database::{
        COMMAND_QUEUE_TIMEOUT, Dialect, OwnConnections, PurgeLimit, SqlDatabase, SqlErrorKind,
        SqlPool as _, SqlTable, TRANSACTION_QUEUE_TIMEOUT, check_table, retry_on_conflict,
        sqlx_internals::close,
    },
    error::{Error, StoreError},
    settings::IsolationLevel,
    transaction::{Tx, TxOwner, abandon},
};

/// If a message is delivered twice at the same time, the second delivery waits up to this time for
/// the end of the first.
const DUPLICATE_TIMEOUT: Duration = Duration::from_mins(1);

/// Reads and writes one table. Uses the connection pool of the application.
#[derive(Debug)]
pub(super) struct TableAccess<DB: SqlDatabase> {
    pub(super) pool: DB::Pool,
    pub(super) table: SqlTable,
    purge_limit: PurgeLimit,
}

impl<DB: SqlDatabase> TableAccess<DB> {
    /// While the pool is full, statements outside of a transaction may open `spare` connections.
    pub(super) fn new(pool: Pool<DB>, table: SqlTable, spare: u32) -> Self {
        let for_batches = 0;
        Self {
            pool: DB::Pool::new(pool, OwnConnections { for_batches, spare }),
            table,
            purge_limit: PurgeLimit::new(DB::MAX_PURGED_ROWS),
        }
    }

    /// Checks that the table has all columns: runs a `statement` that uses them and changes
    /// nothing.
    ///
    /// # Errors
    ///
    /// The table cannot be used, for example because a column is missing. If the database cannot be
    /// reached, this logs a warning and returns no error.
    pub(super) async fn check(&self, statement: &'static str) -> Result<(), Error> {
        let checked = async {
            let (mut connection, _turn) = self.pool.writer(TRANSACTION_QUEUE_TIMEOUT).await?;
            let checked = DB::execute(&mut connection, &self.table.statement(statement), &[]).await;
            connection.finish(checked)?;
            Ok(())
        };
        check_table(&self.pool, &self.table, checked).await
    }

    /// Runs a statement that changes the table. `send` is the function that sends the statement:
    /// `DB::execute` returns the number of changed rows, `DB::fetch` returns rows.
    pub(super) async fn write<T>(
        &self,
        statement: Statement,
        values: &[Value<'_>],
        send: impl AsyncFn(&mut DB::Connection, &SqlStr, &[Value<'_>]) -> sqlx::Result<T>,
    ) -> Result<T, Failure> {
        self.try_write(statement, values, send)
            .await
            .map_err(outage)
    }

    /// Runs a statement that changes a limited number of rows, and returns how many it has changed.
    /// The limit is its last parameter, after the `values`.
    pub(super) async fn write_some(
        &self,
        statement: Statement,
        values: &[Value<'_>],
    ) -> Result<u64, Failure> {
        let write = |limit: u32| async move {
            let values = [values, &[Value::Number(limit.into())]].concat();
            self.try_write(statement, &values, DB::execute).await
        };
        Ok(self.purge_limit.run(write).await.map_err(outage)?.rows)
    }

    async fn try_write<T>(
        &self,
        statement: Statement,
        values: &[Value<'_>],
        send: impl AsyncFn(&mut DB::Connection, &SqlStr, &[Value<'_>]) -> sqlx::Result<T>,
    ) -> sqlx::Result<T> {
        let write = || async {
            self.table.locate(&self.pool).await?;
            let statement = self.table.statement(statement.sql::<DB>());
            let wait = match DB::DIALECT {
                Dialect::Postgres => COMMAND_QUEUE_TIMEOUT,
                Dialect::Sqlite => TRANSACTION_QUEUE_TIMEOUT,
            };
            let (mut connection, _turn) = self.pool.writer(wait).await?;
            let written = within(TIMEOUT, send(&mut connection, &statement, values)).await;
            connection.finish_after_rollback(written).await
        };
        retry_on_conflict(write, is_conflict).await
    }

    /// Returns the number that the statement selects.
    pub(super) async fn number(
        &self,
        statement: Statement,
        values: &[Value<'_>],
    ) -> Result<i64, Failure> {
        self.read(statement, values, DB::number).await
    }

    /// Like [`write`](Self::write), for a statement that changes nothing.
    pub(super) async fn read<T>(
        &self,
        statement: Statement,
        values: &[Value<'_>],
        send: impl AsyncFn(&mut DB::Connection, &SqlStr, &[Value<'_>]) -> sqlx::Result<T>,
    ) -> Result<T, Failure> {
        let select = || async {
            self.table.locate(&self.pool).await?;
            let statement = self.table.statement(statement.sql::<DB>());
            let mut connection = self.pool.reader(COMMAND_QUEUE_TIMEOUT).await?;
            let rows = within(TIMEOUT, send(&mut connection, &statement, values)).await;
            connection.finish(rows)
        };
        retry_on_conflict(select, is_conflict).await.map_err(outage)
    }

    /// Begins a transaction and runs `insert` in it. Returns `None` if the row exists already. If
    /// another open transaction has inserted the same row, this waits for the end of that
    /// transaction.
    ///
    /// PostgreSQL rolls the transaction back if nothing happens in it for `idle_timeout`. Otherwise
    /// a process that hangs would block the next delivery of its message forever.
    pub(super) async fn begin(
        &self,
        idle_timeout: Duration,
        isolation: Option<IsolationLevel>,
        insert: Option<(&'static str, &[Value<'_>])>,
    ) -> Result<Option<(Tx<DB>, TxOwner<DB>)>, Failure> {
        let begin_and_insert = || async {
            if insert.is_some() {
                self.table.locate(&self.pool).await?;
            }
            let (transaction, permit) = self.pool.begin(idle_timeout + TIMEOUT, isolation).await?;
            // If the insert fails or is cancelled, the database may not answer any more, and a
            // rollback could hang. So the connection is closed instead.
            let mut transaction = guard(transaction, close::<DB>);
            let inserted = match insert {
                Some((statement, values)) => {
                    let statement = self.table.statement(statement);
                    let inserted = DB::number(&mut transaction, &statement, values);
                    within(DUPLICATE_TIMEOUT, inserted).await
                }
                None => Ok(1),
            };
            match inserted {
                Err(error) if SqlErrorKind::of(&error) != SqlErrorKind::Conflict => Err(error),
                Ok(1) => {
                    let transaction = ScopeGuard::into_inner(transaction);
                    TxOwner::new(transaction, permit).await.map(Some)
                }
                not_inserted => {
                    abandon(ScopeGuard::into_inner(transaction)).await;
                    not_inserted.map(|_| None)
                }
            }
        };
        retry_on_conflict(begin_and_insert, is_conflict)
            .await
            .map_err(outage)
    }
}

fn is_conflict<T>(reply: &sqlx::Result<T>) -> bool {
    matches!(reply, Err(error) if SqlErrorKind::of(error) == SqlErrorKind::Conflict)
}

fn outage(error: sqlx::Error) -> Failure {
    let error = StoreError::from(error);
    Failure::outage(error.to_string()).with_source(error)
}
