//! Upgrades of a table that lacks the columns `lease` and `replaced_token`.

use std::time::Duration;

use idempotent_runtime::{
    PostgresStore, SqliteStore,
    store::{Token, claim_rules::ClaimOutcome},
};
use idempotent_tests::{
    postgres::PostgresDatabase,
    sqlite::SqliteFile,
    store::{Commands as _, HOUR, claim, key, record},
    wait::eventually,
};
use sqlx::Executor as _;
use tokio::time::timeout;

use super::stores;

const EARLIER: &str = "ALTER TABLE idempotency_records DROP COLUMN lease; \
                       ALTER TABLE idempotency_records DROP COLUMN replaced_token";

const LIMIT: Duration = Duration::from_secs(10);

/// The types of the stores differ, so a function cannot do this for both.
macro_rules! is_upgraded {
    ($store:ident, $made:expr, $pool:expr) => {
        let (store, pool) = ($made, $pool);
        let completed = store
            .complete(&key(1), Token::unique(), record(1), HOUR)
            .await;
        completed.unwrap();
        pool.execute(EARLIER).await.unwrap();

        let refused = $store::new(pool.clone(), "tests").await;
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains("upgrade it with `migrate`"), "{refused}");

        let replicas = (0..10).map(|_| $store::migrate(&pool));
        for migrated in futures_util::future::join_all(replicas).await {
            migrated.unwrap();
        }
        let store = $store::new(pool, "tests").await.unwrap();
        let found = store.claim(&key(1), claim(Token::unique())).await;
        assert_eq!(found.unwrap(), ClaimOutcome::Completed(record(1)));
        let free = store.claim(&key(2), claim(Token::unique())).await;
        assert_eq!(free.unwrap(), ClaimOutcome::Claimed);
    };
}

#[tokio::test]
async fn migrate_upgrades_a_table_of_an_earlier_version_in_postgres() {
    let database = PostgresDatabase::new().await;
    is_upgraded!(
        PostgresStore,
        stores::postgres(database.pool(10)).await,
        database.pool(10)
    );
}

#[tokio::test]
async fn migrate_upgrades_a_table_of_an_earlier_version_in_sqlite() {
    let file = SqliteFile::new();
    is_upgraded!(SqliteStore, stores::sqlite(&file).await, file.pool());
}

#[tokio::test]
async fn the_schema_upgrades_an_earlier_table_in_postgres() {
    let database = PostgresDatabase::new().await;
    let pool = stores::migrated(database.pool(1)).await;
    pool.execute(EARLIER).await.unwrap();
    pool.execute(PostgresStore::SCHEMA).await.unwrap();
    PostgresStore::new(pool, "tests").await.unwrap();
}

/// The upgrade waits for a long transaction. Other transactions do not wait for the upgrade.
#[tokio::test]
async fn other_replicas_can_use_the_table_while_an_upgrade_waits() {
    let database = PostgresDatabase::new().await;
    let pool = stores::migrated(database.pool(4)).await;
    pool.execute(EARLIER).await.unwrap();
    let mut order = pool.begin().await.unwrap();
    let write = "UPDATE idempotency_records SET record = record";
    order.execute(write).await.unwrap();

    let others = async {
        eventually("the upgrade waits for a lock", async || {
            let waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted
                AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";
            let waiting: Result<i64, _> = sqlx::query_scalar(waiting).fetch_one(&pool).await;
            waiting.unwrap() > 0
        })
        .await;
        let other = timeout(LIMIT, pool.execute(write)).await;
        other.unwrap().unwrap();
        order.rollback().await.unwrap();
    };
    let (upgraded, ()) = tokio::join!(PostgresStore::migrate(&pool), others);
    upgraded.unwrap();
    PostgresStore::new(pool, "tests").await.unwrap();
}
