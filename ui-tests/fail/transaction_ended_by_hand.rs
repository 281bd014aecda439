use axum::{Router, http::StatusCode, routing::post};
use idempotent_runtime::{Tx, idempotent};
use sqlx::Postgres;

#[idempotent(transaction)]
async fn create(tx: Tx<Postgres>) -> Result<StatusCode, StatusCode> {
    tx.commit().await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?;
    Ok(StatusCode::CREATED)
}

#[idempotent(transaction)]
async fn reject(tx: Tx<Postgres>) -> StatusCode {
    let _ = tx.rollback().await;
    StatusCode::CONFLICT
}

#[idempotent(transaction)]
async fn within(mut tx: Tx<Postgres>) -> StatusCode {
    drop(tx.transaction().rollback().await);
    StatusCode::CREATED
}

fn main() {
    let _: Router = Router::new().route("/", post(create).put(reject).patch(within));
}
