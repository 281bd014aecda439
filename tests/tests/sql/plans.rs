//! A plan that PostgreSQL has cached in a quiet time does not read the whole table in a burst.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use idempotent_runtime::{
    PostgresStore,
    store::{Store as _, Token},
};
use idempotent_tests::{
    postgres::PostgresDatabase,
    store::{Commands as _, HOUR, claim, key, record},
    wait::eventually,
};
use sqlx::{AssertSqlSafe, Executor as _};

use super::stores;

const ROWS: i64 = 20_000;

async fn insert_rows(store: &PostgresStore, rows: i64, lifetime: &str) {
    let insert = format!(
        "INSERT INTO idempotency_records (namespace, key, token, fingerprint, expires_at)
        SELECT 'tests', sha256(random()::text::bytea), '', '', now() + interval '{lifetime}'
        FROM generate_series(1, {rows})"
    );
    store.pool().execute(AssertSqlSafe(insert)).await.unwrap();
}

/// The statistics of the table stay as they are with these rows.
async fn analyzed_with(database: &PostgresDatabase, rows: i64, lifetime: &str) -> PostgresStore {
    let store = stores::postgres(database.pool(1)).await;
    insert_rows(&store, rows, lifetime).await;
    let analyze = "ALTER TABLE idempotency_records SET (autovacuum_enabled = off);
        ANALYZE idempotency_records";
    store.pool().execute(analyze).await.unwrap();
    store
}

/// A backend reports its statistics when it ends, so this closes the pool of the store.
pub(crate) async fn rows_read(database: &PostgresDatabase, store: PostgresStore) -> i64 {
    store.pool().close().await;
    let admin = database.pool(1);
    let number =
        async |query| -> i64 { sqlx::query_scalar(query).fetch_one(&admin).await.unwrap() };
    let sessions = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()";
    eventually("the store has disconnected", async || {
        number(sessions).await == 1
    })
    .await;
    number("SELECT sum(seq_tup_read + idx_tup_fetch)::bigint FROM pg_stat_user_tables").await
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_plan_from_a_time_when_all_rows_had_expired_uses_the_primary_key() {
    let database = PostgresDatabase::new().await;
    let store = analyzed_with(&database, 2000, "-1 hour").await;
    let each_command = async |n| {
        let (key, token) = (key(n), Token::unique());
        store.claim(&key, claim(token)).await.unwrap();
        store.release(&key, token).await.unwrap();
        store.claim(&key, claim(token)).await.unwrap();
        store.complete(&key, token, record(1), HOUR).await.unwrap();
        store.claim(&key, claim(token)).await.unwrap();
        let stored = store.get(&key).await.unwrap().unwrap();
        let journals = store.journals().unwrap();
        let deleted = journals.swap(&key, stored.version(), None, HOUR);
        deleted.await.unwrap();
        // Too large for a batch.
        let completed = store.complete(&key, token, record(20_000), Duration::ZERO);
        completed.await.unwrap();
    };
    // From its sixth run on, a statement has a cached plan.
    stream::iter(0..20).for_each(each_command).await;
    insert_rows(&store, ROWS, "1 hour").await;
    stream::iter(20..40).for_each(each_command).await;
    let read = rows_read(&database, store).await;
    assert!(read < ROWS, "{read}");
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_plan_from_a_time_when_the_table_was_small_is_discarded_under_load() {
    const CLAIMS: i64 = 6000;
    let database = PostgresDatabase::new().await;
    let store = analyzed_with(&database, 3, "1 hour").await;
    let new_claim = async |n: i64| {
        let key = key(n.cast_unsigned());
        store.claim(&key, claim(Token::unique())).await.unwrap();
    };
    stream::iter(0..20).for_each(new_claim).await;
    insert_rows(&store, ROWS, "1 hour").await;
    let burst = stream::iter(20..CLAIMS).for_each_concurrent(32, new_claim);
    burst.await;
    let scans = rows_read(&database, store).await / ROWS;
    assert!(scans < CLAIMS / 2, "{scans}");
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_purge_is_planned_for_the_table_as_it_is() {
    let database = PostgresDatabase::new().await;
    let store = analyzed_with(&database, 3, "1 hour").await;
    let purge = async || {
        // Both purges use the same connection.
        eventually("the pool is idle", async || store.pool().num_idle() == 1).await;
        store.purge().await.unwrap()
    };
    purge().await;
    insert_rows(&store, ROWS, "1 hour").await;
    insert_rows(&store, 10, "-1 hour").await;
    assert_eq!(purge().await, 10);
    let read = rows_read(&database, store).await;
    assert!(read < ROWS, "{read}");
}

/// Above the cost `jit_above_cost`, PostgreSQL would compile each batch, which takes seconds.
#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_batch_on_many_partitions_is_not_compiled() {
    const BATCH: &str =
        include_str!("../../../idempotent-runtime/src/store/sql/postgres/batch.sql");
    let first = "FOR VALUES WITH (MODULUS 64, REMAINDER 0)";
    let second = "FOR VALUES WITH (MODULUS 64, REMAINDER 1)";
    let database = PostgresDatabase::partitioned(["HASH (key)", first, second]).await;
    let pool = database.pool(1);
    for n in 2..64 {
        let create = format!(
            "CREATE TABLE part_{n} PARTITION OF idempotency_records
            FOR VALUES WITH (MODULUS 64, REMAINDER {n})"
        );
        pool.execute(AssertSqlSafe(create)).await.unwrap();
    }
    let explain = sqlx::query_scalar(AssertSqlSafe(format!("EXPLAIN {BATCH}")));
    let explain = explain.bind("tests").bind("[]").bind(0_i64);
    let plan: String = explain.fetch_one(&pool).await.unwrap();
    let cost = plan.split("..").nth(1).unwrap().split('.').next().unwrap();
    assert!(cost.parse::<u32>().unwrap() < 10_000, "{plan}");
}
