use axum::{Json, http::HeaderMap};
use idempotent_runtime::idempotent;

#[derive(serde::Deserialize)]
struct Transfer {
    account: String,
}

mod headers {
    pub const DELIVERY: &str = "x-delivery";
}

fn random_id() -> u64 {
    4
}

#[idempotent(key = headers::DELIVERY)]
async fn constant_key(headers: HeaderMap) {
    drop((headers, headers::DELIVERY));
}

#[idempotent(key = random_id(), subject = "sender")]
async fn random_key() {
    random_id();
}

#[idempotent(key = String::from("{id}"))]
async fn no_format_string(id: String) {
    drop(id);
}

#[idempotent(compare = (transfer.account, "amount", "{transfer}"))]
async fn quoted_values(Json(transfer): Json<Transfer>) {}

fn main() {}
