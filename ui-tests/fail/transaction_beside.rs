use axum::{Router, http::StatusCode, routing::post};
use idempotent_runtime::{Tx, idempotent};
use sqlx::Postgres;

#[idempotent(lease = "30s", transaction, on_store_failure = "open")]
async fn create(_tx: Tx<Postgres>) -> StatusCode {
    StatusCode::CREATED
}

#[idempotent(transaction, on_store_failure = "closed")]
async fn closed(_tx: Tx<Postgres>) -> StatusCode {
    StatusCode::CREATED
}

fn main() {
    let _: Router = Router::new().route("/", post(create).put(closed));
}
