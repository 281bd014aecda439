//! Handles each message of a provider that follows [Standard
//! Webhooks](https://www.standardwebhooks.com) once.
//!
//! Each retry has the same `webhook-id`, with a new timestamp and signature. The record is kept for
//! a week, so a manual resend after that runs the handler again. Give each provider its own route
//! and secret.
//!
//! This recipe verifies symmetric signatures (`v1`). Providers that use Svix may call the headers
//! `svix-id`, `svix-timestamp` and `svix-signature`.

use std::time::Duration;

use axum::{
    BoxError,
    body::Bytes,
    extract::{FromRef, FromRequest, Request},
    routing::{MethodRouter, post},
};
use base64::prelude::{BASE64_STANDARD, Engine};
use idempotent_runtime::idempotent;
use serde_json::Value;

use super::signature::{Rejection, Secret, check_timestamp, required_header};

/// Returns the route of one endpoint. `secret` is its signing secret, `whsec_..`, from your
/// configuration. `tolerance` is normally `signature::TOLERANCE`.
pub(crate) fn route(secret: &str, tolerance: Duration) -> Result<MethodRouter, BoxError> {
    let encoded = secret.strip_prefix("whsec_").unwrap_or(secret);
    let Ok(decoded) = BASE64_STANDARD.decode(encoded) else {
        return Err(
            "the webhook secret is not Base64: copy it from the provider's settings".into(),
        );
    };
    let secret = Secret::new(&decoded)?;
    Ok(post(handle_message).with_state(Endpoint { secret, tolerance }))
}

/// The constant subject is safe only because the extractor has verified the signature. While the
/// store is down, the provider gets a 503 and retries later.
#[idempotent(key = message.id, subject = "webhook:provider")]
async fn handle_message(message: Message) -> String {
    // Do the work here. Return a 2xx also for the types that you ignore.
    // Return a 503 if a row that you expect is not committed yet.
    format!("handled {}\n", message.payload["type"])
}

#[derive(Clone)]
struct Endpoint {
    secret: Secret,
    tolerance: Duration,
}

/// Extracts a message with a valid signature.
struct Message {
    id: String,
    payload: Value,
}

impl<S> FromRequest<S> for Message
where
    S: Send + Sync,
    Endpoint: FromRef<S>,
{
    type Rejection = Rejection;

    async fn from_request(request: Request, state: &S) -> Result<Self, Rejection> {
        let Endpoint { secret, tolerance } = Endpoint::from_ref(state);
        let id = required_header(request.headers(), "webhook-id")?;
        let timestamp = required_header(request.headers(), "webhook-timestamp")?;
        let header = required_header(request.headers(), "webhook-signature")?;
        check_timestamp(&timestamp, tolerance)?;

        // The signature covers the raw bytes, so they are parsed only afterwards.
        let body = Bytes::from_request(request, state).await?;
        let signatures = header
            .split(' ')
            .filter_map(|signature| signature.strip_prefix("v1,"))
            .filter_map(|encoded| BASE64_STANDARD.decode(encoded).ok());
        secret.verify(&format!("{id}.{timestamp}."), &body, signatures)?;

        let payload = serde_json::from_slice(&body)?;
        Ok(Self { id, payload })
    }
}
