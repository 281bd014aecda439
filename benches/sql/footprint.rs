//! The bytes that a request leaves in the database.

use axum::Router;

use super::service::{self, PostgresService, fresh_key, request, send};

const REQUESTS: i64 = 5_000;

pub(crate) async fn on_postgres(url: &str) {
    let PostgresService { app, pool, .. } = service::postgres(url).await;
    let number = async |query| -> i64 {
        let number = sqlx::query_scalar(query).fetch_one(&pool).await;
        number.expect("a number")
    };
    let wal = "SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint";
    for name in ["bare", "leased", "transactional"] {
        // The WAL has no full pages of an empty table.
        let empty = sqlx::raw_sql("TRUNCATE idempotency_records, orders");
        empty.execute(&pool).await.expect("empty tables");
        let before = number(wal).await;
        send_all(&app, name).await;
        println!("WAL {name} {}", (number(wal).await - before) / REQUESTS);
        let size = number("SELECT pg_total_relation_size('idempotency_records')").await;
        println!("BYTES {name} {}", size / REQUESTS);
    }
}

pub(crate) async fn on_sqlite() {
    let (_directory, pool) = service::sqlite_file().await;
    send_all(&service::sqlite(pool.clone()).await, "leased").await;
    let size = "SELECT sum(pgsize) FROM dbstat WHERE name LIKE '%idempotency_records%'";
    let size = sqlx::query_scalar(size).fetch_one(&pool).await;
    let size: i64 = size.expect("a size");
    println!("BYTES sqlite {}", size / REQUESTS);
}

async fn send_all(app: &Router, name: &str) {
    for _ in 0..REQUESTS {
        send(app, request(&format!("/{name}"), fresh_key())).await;
    }
}
