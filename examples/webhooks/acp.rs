//! A checkout of the Agentic Commerce Protocol, which has rules for idempotency keys.

use axum::{Json, http::StatusCode};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, RuntimeBuilder, idempotent, protocol::Protocol,
};
use serde_json::{Value, json};

/// The runtime rejects requests without a key, returns the key, and writes errors as the protocol
/// demands. While the store is down, requests get a 503. `Caller::authorization()` does not verify
/// the token, so authenticate in a layer or an extractor.
pub(crate) fn runtime() -> RuntimeBuilder {
    IdempotencyRuntime::builder(Caller::authorization()).protocol(Protocol::acp())
}

/// Creates a checkout session. A retry may spell the same JSON differently.
#[idempotent]
pub(crate) async fn create_checkout(Json(checkout): Json<Value>) -> (StatusCode, Json<Value>) {
    (
        StatusCode::CREATED,
        Json(json!({ "id": "checkout_1", "items": checkout["items"] })),
    )
}
