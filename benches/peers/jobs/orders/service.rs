//! A service that stores an order, and starts its receipt in the same transaction.

use std::{net::SocketAddr, sync::Arc};

use axum::{Extension, Json, Router, http::StatusCode, routing::post, serve::ListenerExt as _};
use idempotent_runtime::{IdempotencyRuntime, Settings, Tx, idempotent};
use serde::Deserialize;
use sqlx::Postgres;
use tokio::net::TcpListener;

use crate::{
    database::Database,
    ours::{self, LONG_STORE_TIMEOUT, SendReceipt},
    provider::Provider,
};

const CREATE_TABLE: &str =
    "CREATE TABLE orders (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, item text NOT NULL)";

#[derive(Deserialize)]
struct CreateOrder {
    item: String,
}

#[idempotent(transaction, required)]
async fn create_order(
    mut tx: Tx<Postgres>,
    Json(body): Json<CreateOrder>,
) -> (StatusCode, Json<i64>) {
    let order = sqlx::query_scalar("INSERT INTO orders (item) VALUES ($1) RETURNING id")
        .bind(body.item)
        .fetch_one(&mut *tx)
        .await
        .expect("a row");
    tx.start(SendReceipt { order });
    (StatusCode::CREATED, Json(order))
}

/// Creates the tables, and starts the server and its worker.
pub(super) async fn start(
    database: &Database,
    provider: Arc<Provider>,
) -> (IdempotencyRuntime, SocketAddr) {
    ours::migrate(&database.pool).await;
    let created = sqlx::query(CREATE_TABLE).execute(&database.pool).await;
    created.expect("a table");

    let runtime = ours::builder(database.connect().await, provider)
        .await
        .settings(Settings::default().store_timeout(LONG_STORE_TIMEOUT))
        .build()
        .expect("the settings are valid");
    let app = Router::new()
        .route("/orders", post(create_order))
        .layer(Extension(runtime.clone()));

    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("an address");
    let listener = listener.tap_io(|stream| stream.set_nodelay(true).expect("a socket option"));
    tokio::spawn(axum::serve(listener, app).into_future());
    (runtime, address)
}
