//! Tests that are generic over PostgreSQL and SQLite.

use std::any::Any;

use futures_util::future::BoxFuture;
use idempotent_runtime::store::SqlDatabase;
use sqlx::{
    AssertSqlSafe, Connection, Postgres, Sqlite, postgres::PgConnectOptions,
    sqlite::SqliteConnectOptions,
};

use crate::{postgres::PostgresDatabase, sqlite::SqliteFile};

/// Makes a test of each promise for each database. The module needs a generic type `Database`
/// with a function `new`.
#[macro_export]
macro_rules! databases {
    ($($promise:ident,)+) => {$(
        mod $promise {
            #[tokio::test]
            #[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
            async fn postgres() {
                super::$promise::<sqlx::Postgres>(super::Database::new().await).await;
            }

            #[tokio::test]
            async fn sqlite() {
                super::$promise::<sqlx::Sqlite>(super::Database::new().await).await;
            }
        }
    )+};
}

/// What differs between PostgreSQL and SQLite.
pub trait Backend: SqlDatabase {
    /// Creates a database, which exists as long as the second value.
    fn start() -> impl Future<Output = (<Self::Connection as Connection>::Options, Box<dyn Any>)>;

    /// Runs a statement, and returns its first column.
    fn strings(
        connection: &mut Self::Connection,
        sql: String,
    ) -> BoxFuture<'_, sqlx::Result<Vec<String>>>;
}

impl Backend for Postgres {
    async fn start() -> (PgConnectOptions, Box<dyn Any>) {
        let database = PostgresDatabase::new().await;
        (
            database.url().parse().expect("a valid URL"),
            Box::new(database),
        )
    }

    fn strings(
        connection: &mut Self::Connection,
        sql: String,
    ) -> BoxFuture<'_, sqlx::Result<Vec<String>>> {
        Box::pin(sqlx::query_scalar(AssertSqlSafe(sql)).fetch_all(connection))
    }
}

impl Backend for Sqlite {
    async fn start() -> (SqliteConnectOptions, Box<dyn Any>) {
        let file = SqliteFile::new();
        (file.options(), Box::new(file))
    }

    fn strings(
        connection: &mut Self::Connection,
        sql: String,
    ) -> BoxFuture<'_, sqlx::Result<Vec<String>>> {
        Box::pin(sqlx::query_scalar(AssertSqlSafe(sql)).fetch_all(connection))
    }
}
