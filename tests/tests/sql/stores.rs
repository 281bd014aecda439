//! Stores with a new table.

use std::time::Duration;

use idempotent_runtime::{PostgresStore, SqliteStore};
use idempotent_tests::sqlite::SqliteFile;
use sqlx::PgPool;
use tokio::time::sleep;

/// Waits until the connections of batches are back in their pool, which tests them before their next
/// use. A write that follows another one at once gets its connection without a test.
pub(crate) async fn until_idle() {
    sleep(Duration::from_millis(200)).await;
}

/// Creates the table if it is missing.
pub(crate) async fn migrated(pool: PgPool) -> PgPool {
    PostgresStore::migrate(&pool).await.unwrap();
    pool
}

/// Creates the table if it is missing.
pub(crate) async fn postgres(pool: PgPool) -> PostgresStore {
    PostgresStore::new(migrated(pool).await, "tests")
        .await
        .unwrap()
}

/// Creates the table if it is missing. Each call has a pool of its own, like another process.
pub(crate) async fn sqlite(file: &SqliteFile) -> SqliteStore {
    SqliteStore::migrate(&file.pool()).await.unwrap();
    SqliteStore::new(file.pool(), "tests").await.unwrap()
}
