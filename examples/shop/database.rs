//! The tables of the shop, for SQLite and PostgreSQL.

use std::str::FromStr as _;

use idempotent_runtime::{
    messages::{Inbox, Outbox},
    store::SqlDatabase,
};
use sqlx::{
    Pool, SqlitePool,
    sqlite::{SqliteConnectOptions, SqliteJournalMode, SqliteSynchronous},
};

/// A database for the shop.
pub(crate) trait Database: SqlDatabase {
    fn create_tables(
        connection: &mut Self::Connection,
    ) -> impl Future<Output = Result<(), sqlx::Error>> + Send;

    /// Returns the number of the order.
    fn place_order(
        connection: &mut Self::Connection,
        item: &str,
    ) -> impl Future<Output = Result<i64, sqlx::Error>> + Send;

    fn book_invoice(
        connection: &mut Self::Connection,
        order: i64,
    ) -> impl Future<Output = Result<(), sqlx::Error>> + Send;

    fn count(
        connection: &mut Self::Connection,
        query: &'static str,
    ) -> impl Future<Output = Result<i64, sqlx::Error>> + Send;
}

macro_rules! shop_in {
    ($database:ty, $tables:literal) => {
        impl Database for $database {
            async fn create_tables(connection: &mut Self::Connection) -> Result<(), sqlx::Error> {
                sqlx::raw_sql($tables).execute(connection).await.map(drop)
            }

            async fn place_order(
                connection: &mut Self::Connection,
                item: &str,
            ) -> Result<i64, sqlx::Error> {
                sqlx::query_scalar(
                    "INSERT INTO shop_example_orders (item) VALUES ($1) RETURNING id",
                )
                .bind(item)
                .fetch_one(connection)
                .await
            }

            /// The table accepts two invoices for one order. Only the inbox prevents them.
            async fn book_invoice(
                connection: &mut Self::Connection,
                order: i64,
            ) -> Result<(), sqlx::Error> {
                sqlx::query("INSERT INTO shop_example_invoices (order_id) VALUES ($1)")
                    .bind(order)
                    .execute(connection)
                    .await
                    .map(drop)
            }

            async fn count(
                connection: &mut Self::Connection,
                query: &'static str,
            ) -> Result<i64, sqlx::Error> {
                sqlx::query_scalar(query).fetch_one(connection).await
            }
        }
    };
}

shop_in!(
    sqlx::Sqlite,
    "DROP TABLE IF EXISTS shop_example_orders;
    DROP TABLE IF EXISTS shop_example_invoices;
    CREATE TABLE shop_example_orders (id INTEGER PRIMARY KEY, item TEXT NOT NULL);
    CREATE TABLE shop_example_invoices (id INTEGER PRIMARY KEY, order_id INTEGER NOT NULL);
    DELETE FROM outbox_messages WHERE namespace = 'shop-example'"
);

shop_in!(
    sqlx::Postgres,
    "DROP TABLE IF EXISTS shop_example_orders;
    DROP TABLE IF EXISTS shop_example_invoices;
    CREATE TABLE shop_example_orders (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, item text NOT NULL);
    CREATE TABLE shop_example_invoices (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, order_id bigint NOT NULL);
    DELETE FROM outbox_messages WHERE namespace = 'shop-example'"
);

/// Opens the file, or creates it. With a write-ahead log, a reader does not wait for a writer.
pub(crate) async fn open_file(url: &str) -> Result<SqlitePool, sqlx::Error> {
    let options = SqliteConnectOptions::from_str(url)?
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal)
        .synchronous(SqliteSynchronous::Normal);
    SqlitePool::connect_with(options).await
}

/// Creates empty tables for this run.
pub(crate) async fn create<DB: Database>(
    pool: &Pool<DB>,
) -> Result<(), Box<dyn std::error::Error>> {
    Outbox::migrate(pool).await?;
    Inbox::migrate(pool).await?;
    DB::create_tables(&mut *pool.acquire().await?).await?;
    Ok(())
}

pub(crate) async fn orders<DB: Database>(pool: &Pool<DB>) -> Result<i64, sqlx::Error> {
    count(pool, "SELECT count(*) FROM shop_example_orders").await
}

/// How many events wait to be published.
pub(crate) async fn events<DB: Database>(pool: &Pool<DB>) -> Result<i64, sqlx::Error> {
    count(
        pool,
        "SELECT count(*) FROM outbox_messages WHERE namespace = 'shop-example'",
    )
    .await
}

pub(crate) async fn invoices<DB: Database>(pool: &Pool<DB>) -> Result<i64, sqlx::Error> {
    count(pool, "SELECT count(*) FROM shop_example_invoices").await
}

/// How many orders have an invoice.
pub(crate) async fn invoiced<DB: Database>(pool: &Pool<DB>) -> Result<i64, sqlx::Error> {
    count(
        pool,
        "SELECT count(*) FROM shop_example_orders WHERE id IN (SELECT order_id FROM shop_example_invoices)",
    )
    .await
}

async fn count<DB: Database>(pool: &Pool<DB>, query: &'static str) -> Result<i64, sqlx::Error> {
    DB::count(&mut *pool.acquire().await?, query).await
}
