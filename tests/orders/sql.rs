//! The table of orders. Its statements are the same for SQLite and PostgreSQL.

use idempotent_runtime::store::SqlDatabase;

use crate::{
    model::{Failure, Order},
    table::Row,
};

/// A database for the orders.
pub(crate) trait Orders: SqlDatabase {
    /// Creates the table if it does not exist.
    fn create_table(
        connection: &mut Self::Connection,
    ) -> impl Future<Output = Result<(), sqlx::Error>> + Send;

    /// Returns the number of the order.
    fn insert(
        connection: &mut Self::Connection,
        order: &Order,
    ) -> impl Future<Output = Result<usize, Failure>> + Send;

    /// Returns false if there is no order with this number.
    fn cancel(
        connection: &mut Self::Connection,
        id: usize,
    ) -> impl Future<Output = Result<bool, Failure>> + Send;

    fn all(
        connection: &mut Self::Connection,
    ) -> impl Future<Output = Result<Vec<Row<Order>>, Failure>> + Send;

    fn find(
        connection: &mut Self::Connection,
        id: usize,
    ) -> impl Future<Output = Result<Option<Row<Order>>, Failure>> + Send;
}

macro_rules! orders_in {
    ($database:ty, $table:literal) => {
        impl Orders for $database {
            async fn create_table(connection: &mut Self::Connection) -> Result<(), sqlx::Error> {
                sqlx::raw_sql($table).execute(connection).await.map(drop)
            }

            async fn insert(
                connection: &mut Self::Connection,
                order: &Order,
            ) -> Result<usize, Failure> {
                let id: i64 =
                    sqlx::query_scalar("INSERT INTO orders (fields) VALUES ($1) RETURNING id")
                        .bind(serde_json::to_string(order)?)
                        .fetch_one(connection)
                        .await?;
                Ok(id.try_into()?)
            }

            async fn cancel(connection: &mut Self::Connection, id: usize) -> Result<bool, Failure> {
                let cancelled = sqlx::query("UPDATE orders SET cancelled = TRUE WHERE id = $1")
                    .bind(i64::try_from(id)?)
                    .execute(connection)
                    .await?;
                Ok(cancelled.rows_affected() == 1)
            }

            async fn all(connection: &mut Self::Connection) -> Result<Vec<Row<Order>>, Failure> {
                let rows = sqlx::query_as("SELECT id, fields, cancelled FROM orders ORDER BY id")
                    .fetch_all(connection)
                    .await?;
                rows.into_iter().map(order).collect()
            }

            async fn find(
                connection: &mut Self::Connection,
                id: usize,
            ) -> Result<Option<Row<Order>>, Failure> {
                let row = sqlx::query_as("SELECT id, fields, cancelled FROM orders WHERE id = $1")
                    .bind(i64::try_from(id)?)
                    .fetch_optional(connection)
                    .await?;
                row.map(order).transpose()
            }
        }
    };
}

#[cfg(feature = "sqlite")]
orders_in!(
    sqlx::Sqlite,
    "CREATE TABLE IF NOT EXISTS orders (
        id INTEGER PRIMARY KEY,
        fields TEXT NOT NULL,
        cancelled BOOLEAN NOT NULL DEFAULT FALSE
    )"
);

// The lock lets copies that start together create the table one after another. PostgreSQL would
// fail otherwise.
#[cfg(feature = "postgres")]
orders_in!(
    sqlx::Postgres,
    "SELECT pg_advisory_xact_lock(0);
    CREATE TABLE IF NOT EXISTS orders (
        id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
        fields TEXT NOT NULL,
        cancelled BOOLEAN NOT NULL DEFAULT FALSE
    )"
);

/// Reads a row of the table. The fields of an order are one JSON text, to keep this example short.
fn order((id, fields, cancelled): (i64, String, bool)) -> Result<Row<Order>, Failure> {
    let mut fields: Order = serde_json::from_str(&fields)?;
    fields.cancelled = cancelled;
    let id = id.try_into()?;
    Ok(Row { id, fields })
}

/// Opens the file, or creates it. With a write-ahead log, a reader does not wait for a writer.
#[cfg(feature = "sqlite")]
pub(crate) async fn open_file(url: &str) -> Result<sqlx::SqlitePool, String> {
    use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode};

    let opened = async {
        let options: SqliteConnectOptions = url.parse()?;
        let options = options.create_if_missing(true);
        sqlx::SqlitePool::connect_with(options.journal_mode(SqliteJournalMode::Wal)).await
    };
    opened.await.map_err(not_opened)
}

#[cfg(feature = "postgres")]
pub(crate) async fn open_server(url: &str) -> Result<sqlx::PgPool, String> {
    use sqlx::{Connection as _, PgConnection, PgPool};

    let opened = async {
        // Fails at once if the server cannot be reached. The pool would try for half a minute.
        PgConnection::connect(url).await?.close().await?;
        PgPool::connect(url).await
    };
    opened.await.map_err(not_opened)
}

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn not_opened(error: sqlx::Error) -> String {
    format!("the database cannot be opened: {error}")
}
