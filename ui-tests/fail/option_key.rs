use axum::{Json, http::HeaderMap};
use idempotent_runtime::{Tx, idempotent};

#[derive(serde::Deserialize)]
struct Event {
    id: Vec<u8>,
}

#[idempotent(key = event.id)]
async fn not_a_text(Json(event): Json<Event>) {}

#[idempotent(compare = event.id, ignore("/sentAt"))]
async fn ignore_with_compare(Json(event): Json<Event>) {}

#[idempotent(key = headers.get("x-id"), ignore("/sentAt"))]
async fn ignore_with_key(headers: HeaderMap) {}

#[idempotent(key = tx.id, transaction)]
async fn transaction(tx: Tx<sqlx::Sqlite>) {}

#[idempotent(key = "event.id")]
async fn text(Json(_event): Json<Event>) {}

fn main() {}
