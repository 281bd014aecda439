//! The bytes that PostgreSQL writes to its WAL for a payment, and for the phases of a wait.

use std::{mem, sync::Arc};

use axum::{Extension, Router, body::Body, extract::Request, routing::post};
use futures_util::{StreamExt as _, stream};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, RuntimeBuilder,
    store::{Encryption, EncryptionKey},
};
use sqlx::PgPool;
use tower::ServiceExt as _;

use super::{
    backend::postgres_store,
    handler::{Payment, pay},
    postgres_server,
    wait_cycle::{self, CHECKOUTS},
};

const PAYMENTS: i64 = 1_000;

pub(crate) async fn report() {
    let server = postgres_server::Server::start();
    let pool = PgPool::connect(&server.url()).await.expect("a database");
    // Page images depend on the checkpoints and on the size of the table, not on the workflow.
    for statement in [
        "ALTER SYSTEM SET full_page_writes = off",
        "SELECT pg_reload_conf()",
        include_str!("../sockets/schema.sql"),
    ] {
        let done = sqlx::raw_sql(statement).execute(&pool).await;
        done.expect("a prepared database");
    }
    let store = postgres_store(pool.clone()).await;
    let mut last_position = 0;
    let mut take_bytes = async || {
        let position = sqlx::query_scalar("SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint");
        let position: i64 = position.fetch_one(&pool).await.expect("a position");
        position - mem::replace(&mut last_position, position)
    };

    let builder = || IdempotencyRuntime::builder(Caller::authorization()).store(Arc::clone(&store));
    let encryption = Encryption::new(EncryptionKey::from_bytes([7; 32]));
    for (name, builder) in [
        ("payment", builder()),
        ("payment_encrypted", builder().encryption(encryption)),
    ] {
        let app = payment_service(builder);
        for clients in [1, 16] {
            take_bytes().await;
            send_payments(&app, name, clients).await;
            println!("WAL c{clients}/{name} {}", take_bytes().await / PAYMENTS);
        }
    }
    for (phase, bytes) in wait_cycle::measure(&store, take_bytes).await {
        println!("WAL c1/{phase} {}", bytes / i64::from(CHECKOUTS));
    }
}

/// Serves the payment of the benchmark `sockets`.
fn payment_service(builder: RuntimeBuilder) -> Router {
    let runtime = builder
        .workflow::<Payment>(())
        .build()
        .expect("the settings are valid");
    Router::new()
        .route("/orders", post(pay))
        .layer(Extension(runtime))
}

async fn send_payments(app: &Router, name: &str, clients: usize) {
    stream::iter(0..PAYMENTS)
        .for_each_concurrent(clients, async |number| {
            let request = Request::post("/orders")
                .header("authorization", "Bearer 0123456789abcdef0123456789abcdef")
                .header(
                    "idempotency-key",
                    format!("\"{name}-{clients}-{number:016}\""),
                )
                .header("content-type", "application/json")
                .body(Body::from(r#"{"item":"payment"}"#))
                .expect("a valid request");
            let Ok(response) = app.clone().oneshot(request).await;
            assert_eq!(response.status(), 201);
        })
        .await;
}
