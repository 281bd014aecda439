//! Runs Diesel queries on a PostgreSQL connection of sqlx, such as the `Tx` of a handler.
//!
//! Diesel encodes the SQL and its parameters, sqlx sends them, and Diesel decodes the rows. Both
//! use the binary format of PostgreSQL, so no value is converted.

mod query;
mod row;
mod error;

use diesel::{
    QueryResult,
    pg::Pg,
    query_builder::{AsQuery, QueryFragment, QueryId},
    result::Error,
};
use diesel_async::{AsyncConnectionCore, SimpleAsyncConnection};
use futures_util::{
    StreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use idempotent_runtime::sqlx::{self, AssertSqlSafe, PgConnection};

pub use self::row::{DieselField, DieselRow};

/// A connection for the methods of [`diesel_async::RunQueryDsl`].
#[derive(Debug)]
pub struct DieselTx<'tx>(&'tx mut PgConnection);

impl<'tx> DieselTx<'tx> {
    /// Borrows a `Tx`, or one of its savepoints.
    pub fn new(transaction: &'tx mut PgConnection) -> Self {
        Self(transaction)
    }
}

impl SimpleAsyncConnection for DieselTx<'_> {
    async fn batch_execute(&mut self, sql: &str) -> QueryResult<()> {
        let executed = sqlx::raw_sql(AssertSqlSafe(sql)).execute(&mut *self.0);
        executed.await.map(drop).map_err(error::to_diesel)
    }
}

impl AsyncConnectionCore for DieselTx<'_> {
    type ExecuteFuture<'conn, 'query> = BoxFuture<'conn, QueryResult<usize>>;
    type LoadFuture<'conn, 'query> = BoxFuture<'conn, QueryResult<Self::Stream<'conn, 'query>>>;
    type Stream<'conn, 'query> = BoxStream<'static, QueryResult<DieselRow>>;
    type Row<'conn, 'query> = DieselRow;
    type Backend = Pg;

    fn load<'conn, 'query, T>(&'conn mut self, source: T) -> Self::LoadFuture<'conn, 'query>
    where
        T: AsQuery + 'query,
        T::Query: QueryFragment<Pg> + QueryId + 'query,
    {
        let query = query::to_sqlx(&source.as_query());
        Box::pin(async move {
            // Diesel may read only the first row. A stream would then hide a later error.
            let rows = query?.fetch_all(&mut *self.0).await;
            let rows = stream::iter(rows.map_err(error::to_diesel)?);
            Ok(rows.map(|row| Ok(DieselRow(row))).boxed())
        })
    }

    fn execute_returning_count<'conn, 'query, T>(
        &'conn mut self,
        source: T,
    ) -> Self::ExecuteFuture<'conn, 'query>
    where
        T: QueryFragment<Pg> + QueryId + 'query,
    {
        let query = query::to_sqlx(&source);
        Box::pin(async move {
            let executed = query?.execute(&mut *self.0).await;
            let rows = executed.map_err(error::to_diesel)?.rows_affected();
            rows.try_into().map_err(Error::IntegerConversion)
        })
    }
}
