//! A database with the journals and a table `events`, behind a pool of two connections.

use std::any::Any;

use futures_util::future::BoxFuture;
use idempotent_runtime::{
    Tx,
    store::{SqlDatabase, SqlStore},
};
use idempotent_tests::{postgres::PostgresDatabase, sqlite::SqliteFile};
use sqlx::{
    AssertSqlSafe, Connection, Pool, Postgres, Sqlite, pool::PoolOptions,
    postgres::PgConnectOptions, sqlite::SqliteConnectOptions,
};

use crate::shop::Shop;

pub(crate) struct Database<DB: Backend> {
    pub(crate) pool: Pool<DB>,
    pub(crate) store: SqlStore<DB>,
    _server: Box<dyn Any>,
}

impl<DB: Backend> Database<DB> {
    pub(crate) async fn new() -> Self {
        let (options, server) = DB::start().await;
        let pool = PoolOptions::new()
            .max_connections(2)
            .connect_lazy_with(options);
        SqlStore::migrate(&pool).await.unwrap();
        let store = SqlStore::new(pool.clone(), "shop").await.unwrap();
        let database = Self {
            pool,
            store,
            _server: server,
        };
        database
            .query("CREATE TABLE events (name TEXT NOT NULL)")
            .await;
        database
    }

    /// The runtimes of this shop get the store as an `Arc<dyn Store>`.
    pub(crate) fn shop(&self) -> Shop {
        Shop::on(self.store.clone())
    }

    /// The committed events, sorted by name.
    pub(crate) async fn events(&self) -> String {
        self.query("SELECT name FROM events ORDER BY name")
            .await
            .join(", ")
    }

    pub(crate) async fn query(&self, sql: &str) -> Vec<String> {
        let mut connection = self.pool.acquire().await.unwrap();
        DB::strings(&mut connection, sql.into()).await.unwrap()
    }
}

pub(crate) async fn insert_event<DB: Backend>(tx: &mut Tx<DB>, name: &str) -> sqlx::Result<()> {
    DB::strings(tx, format!("INSERT INTO events VALUES ('{name}')"))
        .await
        .map(drop)
}

/// What differs between PostgreSQL and SQLite.
pub(crate) trait Backend: SqlDatabase {
    /// Creates a database, which exists as long as the second value.
    async fn start() -> (<Self::Connection as Connection>::Options, Box<dyn Any>);

    /// Runs a statement, and returns its first column.
    fn strings(
        connection: &mut Self::Connection,
        sql: String,
    ) -> BoxFuture<'_, sqlx::Result<Vec<String>>>;
}

impl Backend for Postgres {
    async fn start() -> (PgConnectOptions, Box<dyn Any>) {
        let database = PostgresDatabase::new().await;
        (database.url().parse().unwrap(), Box::new(database))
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
