//! Stores with a new table.

use std::time::Duration;

use idempotent_runtime::{
    PostgresStore, SqliteStore,
    store::{StorageKey, Store, StoreErrorKind, Token},
};
use idempotent_tests::{
    sqlite::SqliteFile,
    store::{Commands as _, claim},
    wait::eventually,
};
use sqlx::{AssertSqlSafe, PgPool};
use tokio::time::{Instant, sleep};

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

/// On a slow machine, a claim in a burst can wait in the store's queue until its timeout. This sends
/// such a claim again. Any other error fails the test.
pub(crate) async fn claim_in_burst(store: &impl Store, key: StorageKey, token: Token) {
    const QUEUE_TIMEOUT: Duration = Duration::from_secs(4);
    eventually("the store accepts the claim", async || {
        let start = Instant::now();
        let Err(error) = store.claim(&key, claim(token)).await else {
            return true;
        };
        assert_eq!(error.kind(), StoreErrorKind::Busy, "{error:#}");
        assert!(start.elapsed() >= QUEUE_TIMEOUT, "{error:#}");
        false
    })
    .await;
}

/// Lets each commit wait for the standby with this name. An empty name ends the wait.
pub(crate) async fn set_standby(admin: &PgPool, name: &str) {
    let set = format!("ALTER SYSTEM SET synchronous_standby_names = '{name}'");
    for command in [&set, "SELECT pg_reload_conf()"] {
        sqlx::raw_sql(AssertSqlSafe(command))
            .execute(admin)
            .await
            .unwrap();
    }
    sleep(Duration::from_millis(500)).await;
}
