//! A checkout of the Agentic Commerce Protocol, which has rules for idempotency keys.

use axum::{
    Json,
    extract::FromRequestParts,
    http::{StatusCode, header::AUTHORIZATION, request::Parts},
};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, RuntimeBuilder, idempotent, protocol::Protocol,
};
use serde_json::{Value, json};

/// The runtime rejects requests without a key, returns the key, and writes errors as the protocol
/// demands. While the store is down, requests get a 503.
pub(crate) fn runtime() -> RuntimeBuilder {
    IdempotencyRuntime::builder(Caller::subject()).protocol(Protocol::acp())
}

/// Creates a checkout session. A retry may spell the same JSON differently.
///
/// The subject is the agent, not its token. So a retry with a refreshed token is still a retry.
#[idempotent(subject = agent.id)]
pub(crate) async fn create_checkout(
    agent: Agent,
    Json(checkout): Json<Value>,
) -> (StatusCode, Json<Value>) {
    (
        StatusCode::CREATED,
        Json(json!({ "id": "checkout_1", "items": checkout["items"] })),
    )
}

pub(crate) struct Agent {
    id: u64,
}

// Replace this extractor with your own authentication.
impl<S: Sync> FromRequestParts<S> for Agent {
    type Rejection = StatusCode;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, StatusCode> {
        match parts.headers.get(AUTHORIZATION) {
            Some(token) if token == "Bearer demo" || token == "Bearer refreshed" => {
                Ok(Self { id: 1 })
            }
            _ => Err(StatusCode::UNAUTHORIZED),
        }
    }
}
