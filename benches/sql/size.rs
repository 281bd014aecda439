//! The cost of purges and claims in a large table.

use std::time::Instant;

use axum::Router;
use idempotent_runtime::{SqliteStore, store::StoreError};
use sqlx::PgPool;

use super::{
    service::{self, PostgresService, fresh_key, request, send},
    stats,
};

const EXPIRED: u64 = 200_000;
const FEW: u64 = 10_000;
const MANY: u64 = 5_000_000;
const CLAIMS: usize = 1_000;

pub(crate) async fn purge_on_postgres(url: &str) {
    let PostgresService { store, pool, .. } = service::postgres(url).await;
    fill(&pool, EXPIRED, "-1 second").await;
    print_purge_rate("postgres", store.purge()).await;
}

pub(crate) async fn purge_on_sqlite() {
    let (_directory, pool) = service::sqlite_file().await;
    SqliteStore::migrate(&pool).await.expect("a table");
    let fill = sqlx::query(include_str!("fill_sqlite.sql")).bind(EXPIRED.cast_signed());
    fill.execute(&pool).await.expect("rows");
    let store = SqliteStore::new(pool, "bench").await.expect("a store");
    print_purge_rate("sqlite", store.purge()).await;
}

async fn print_purge_rate(store: &str, purge: impl Future<Output = Result<u64, StoreError>>) {
    let start = Instant::now();
    let purged = purge.await.expect("the database answers");
    assert!(purged >= EXPIRED);
    let rate = purged as f64 / start.elapsed().as_secs_f64();
    println!("ROWS {store}_purged_per_s {rate:.0}");
}

pub(crate) async fn report(url: &str) {
    let PostgresService { app, pool, .. } = service::postgres(url).await;
    fill(&pool, FEW, "1 day").await;
    let few = claims(&app, &pool).await;
    fill(&pool, MANY, "1 day").await;
    let many = claims(&app, &pool).await;
    stats::print_comparison("claim", &["10k", "5m"], &[few, many]);
}

/// Adds records of other requests. `expires_in` is a PostgreSQL interval.
async fn fill(pool: &PgPool, count: u64, expires_in: &str) {
    sqlx::query(include_str!("fill.sql"))
        .bind(i64::try_from(count).expect("the count fits"))
        .bind(expires_in)
        .execute(pool)
        .await
        .expect("rows");
    sqlx::raw_sql("ANALYZE idempotency_records")
        .execute(pool)
        .await
        .expect("statistics");
    sqlx::raw_sql("CHECKPOINT")
        .execute(pool)
        .await
        .expect("a checkpoint");
}

/// Returns the latencies of first requests. Only the claim depends on the table's size.
async fn claims(app: &Router, pool: &PgPool) -> Vec<f64> {
    // The wait for the disk is the same at every size, and would hide the difference.
    sqlx::raw_sql("ALTER SYSTEM SET synchronous_commit = off")
        .execute(pool)
        .await
        .expect("a setting");
    sqlx::raw_sql("SELECT pg_reload_conf()")
        .execute(pool)
        .await
        .expect("a setting");
    let mut times = Vec::new();
    for _ in 0..CLAIMS {
        times.push(send(app, request("/transactional", fresh_key())).await);
    }
    times
}
