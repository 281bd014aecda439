//! Tests that are generic over PostgreSQL and SQLite.

use std::any::Any;

use futures_util::future::BoxFuture;
use idempotent_runtime::{
    Error,
    store::{Migration, SqlDatabase, Table},
};
use sqlx::{
    AssertSqlSafe, Connection, Executor as _, Pool, Postgres, Sqlite, postgres::PgConnectOptions,
    sqlite::SqliteConnectOptions,
};

use crate::{postgres::PostgresDatabase, sqlite::SqliteFile};

/// Makes a test of each promise for each database. The module needs a generic type `Database`
/// with a function `new`.
///
/// If the list begins with `also encrypted:`, the feature `servers` adds the tests
/// `encrypted::promise::database`. They call `Database::with_form` instead.
#[macro_export]
macro_rules! databases {
    ($($promise:ident,)+) => {
        $( $crate::databases!(@ $promise super::$promise, super::Database::new()); )+
    };
    (also encrypted: $($promise:ident,)+) => {
        $crate::databases!($($promise,)+);

        #[cfg(feature = "servers")]
        mod encrypted {
            $( $crate::databases!(@ $promise super::super::$promise,
                super::super::Database::with_form($crate::stored_form::StoredForm::Ciphertext)
            ); )+
        }
    };
    (@ $promise:ident $($test:ident)::+, $database:expr) => {
        mod $promise {
            #[tokio::test]
            #[cfg(feature = "much-time")]
            #[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
            async fn postgres() {
                $($test)::+::<sqlx::Postgres>($database.await).await;
            }

            #[tokio::test]
            async fn sqlite() {
                $($test)::+::<sqlx::Sqlite>($database.await).await;
            }
        }
    };
}

/// What differs between PostgreSQL and SQLite.
pub trait Backend: SqlDatabase {
    /// The name of the folder with its migration files.
    const FOLDER: &str;

    /// Creates a database, which exists as long as the second value.
    fn start() -> impl Future<Output = (<Self::Connection as Connection>::Options, Box<dyn Any>)>;

    /// Runs a statement, and returns its first column.
    fn strings(
        connection: &mut Self::Connection,
        sql: String,
    ) -> BoxFuture<'_, sqlx::Result<Vec<String>>>;

    /// Runs any number of statements.
    fn script(pool: &Pool<Self>, sql: String) -> BoxFuture<'_, sqlx::Result<()>>;
}

impl Backend for Postgres {
    const FOLDER: &str = "postgres";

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

    fn script(pool: &Pool<Self>, sql: String) -> BoxFuture<'_, sqlx::Result<()>> {
        Box::pin(async move { pool.execute(AssertSqlSafe(sql)).await.map(drop) })
    }
}

impl Backend for Sqlite {
    const FOLDER: &str = "sqlite";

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

    fn script(pool: &Pool<Self>, sql: String) -> BoxFuture<'_, sqlx::Result<()>> {
        Box::pin(async move { pool.execute(AssertSqlSafe(sql)).await.map(drop) })
    }
}

/// The function `migrations` of the store, the outbox or the inbox.
pub type Render<DB> = fn(&Table) -> Result<Vec<Migration<DB>>, Error>;

fn migrations<DB: SqlDatabase>(render: Render<DB>, table: &str) -> Vec<Migration<DB>> {
    render(&Table::new(table).expect("a valid name")).expect("a name that the database allows")
}

/// The statements of all migrations of a table, for a test that changes them.
#[must_use]
pub fn migration_sql<DB: SqlDatabase>(render: Render<DB>, table: &str) -> String {
    let migrations = migrations(render, table).into_iter();
    migrations.map(|migration| migration.sql).collect()
}

/// A migration of a future version. It adds the columns `region` and `priority`, and an index.
///
/// # Panics
///
/// The name of the table is malformed.
#[must_use]
pub fn future_migration<DB: SqlDatabase>(render: Render<DB>, table: &str) -> Migration<DB> {
    let mut migration = migrations(render, table).pop().expect("a migration");
    let (_, kind) = migration
        .file_name
        .rsplit_once('_')
        .expect("a kind of table");
    let kind = kind.trim_end_matches(".sql");
    migration.sql = format!(
        "ALTER TABLE {table} ADD COLUMN region text;
        ALTER TABLE {table} ADD COLUMN priority integer NOT NULL DEFAULT 0;
        CREATE INDEX {table}_region ON {table} (region) WHERE region IS NOT NULL;
        ALTER TABLE {table} ADD COLUMN {kind}_version_9000 boolean;"
    );
    migration.version = 9000;
    migration.file_name = "9000_add_region.sql";
    migration
}
