//! The cost of purges and claims in a large table.

use std::time::Instant;

use axum::Router;
use sqlx::PgPool;

use super::{
    service::{self, PostgresService, fresh_key, request, send},
    stats,
};

const EXPIRED: u64 = 200_000;
const FEW: u64 = 10_000;
const MANY: u64 = 5_000_000;
const CLAIMS: usize = 1_000;

pub(crate) async fn report(url: &str) {
    let PostgresService { app, store, pool } = service::postgres(url).await;

    fill(&pool, EXPIRED, "-1 second").await;
    let start = Instant::now();
    let purged = store.purge().await.expect("the database answers");
    let spent = start.elapsed().as_secs_f64();
    assert!(purged >= EXPIRED);
    println!("ROWS purge_rows_per_s {:.0}", purged as f64 / spent);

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
