//! What becomes of it when there are many records.

use std::time::Instant;

use axum::Router;
use sqlx::PgPool;

use super::{
    median,
    service::{self, fresh_key, request, send},
};

const EXPIRED: u64 = 200_000;
const FEW: u64 = 10_000;
const MANY: u64 = 5_000_000;
const CLAIMS: usize = 1_000;

pub(crate) async fn report(url: &str) {
    let (app, store, pool) = service::postgres(url).await;

    fill(&pool, EXPIRED, "- interval '1 s'").await;
    let start = Instant::now();
    let purged = store.purge().await.expect("the database answers");
    let spent = start.elapsed().as_secs_f64();
    assert!(purged >= EXPIRED);
    println!("ROWS purge_rows_per_s {:.0}", purged as f64 / spent);

    fill(&pool, FEW, "+ interval '1 day'").await;
    let few = claims(&app, &pool).await;
    fill(&pool, MANY, "+ interval '1 day'").await;
    let many = claims(&app, &pool).await;
    println!("RATIO claim_5m_vs_10k {:.2}", many / few);
}

/// Adds so many records of other requests.
async fn fill(pool: &PgPool, count: u64, expires: &str) {
    let insert = format!(
        "INSERT INTO idempotency_records (namespace, key, token, fingerprint, expires_at, record)
         SELECT 'bench', sha256(convert_to('{count} ' || n, 'UTF8')), decode(md5(n::text), 'hex'),
                '\\x01'::bytea || sha256(convert_to(n::text, 'UTF8')), now() {expires}, 'IDP1C'::bytea
         FROM generate_series(1, {count}) n"
    );
    let insert = sqlx::raw_sql(sqlx::AssertSqlSafe(insert));
    insert.execute(pool).await.expect("rows");
    sqlx::raw_sql("ANALYZE idempotency_records")
        .execute(pool)
        .await
        .expect("statistics");
    sqlx::raw_sql("CHECKPOINT")
        .execute(pool)
        .await
        .expect("a checkpoint");
}

/// The median time of a first request, in which the claim is the part that depends on the size.
async fn claims(app: &Router, pool: &PgPool) -> f64 {
    // Its writes wait for the disk alike, whatever there is; that would hide the rest.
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
        times.push(send(app, request("/within", fresh_key())).await);
    }
    median(&mut times)
}
