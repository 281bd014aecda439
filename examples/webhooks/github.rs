//! Handles each delivery of a GitHub webhook once.
//!
//! In the settings of the hook, set a secret and choose the content type `application/json`.
//!
//! **GitHub does not retry.** A delivery fails after 10 seconds or with any error, such as the 503
//! while the store is down. Redeliver failed deliveries within three days, by hand or through
//! GitHub's API. A redelivery has the same id, and records are kept for a week.
//!
//! GitHub signs only the body. Anybody who captures a delivery can send it again with other headers
//! or to another path, and the handler then runs again. So use TLS, do not log these requests, and
//! never let two tenants share a secret.

use axum::{
    BoxError,
    body::Bytes,
    extract::{DefaultBodyLimit, FromRef, FromRequest, OriginalUri, Request},
    http::StatusCode,
    routing::{MethodRouter, post},
};
use idempotent_runtime::idempotent;
use serde_json::Value;

use super::signature::{Rejection, Secret, required_header};

/// GitHub sends up to 25 MB, and Axum's default limit is 2 MB. The body is read before its
/// signature can be verified, so give this route a rate limit.
const MAX_PAYLOAD_BYTES: usize = 25 * 1024 * 1024;

/// Returns the route for all hooks that have this `secret`, which comes from your configuration.
pub(crate) fn route(secret: &str) -> Result<MethodRouter, BoxError> {
    let secret = Secret::new(secret.as_bytes())?;
    Ok(post(handle_delivery)
        .layer(DefaultBodyLimit::max(MAX_PAYLOAD_BYTES))
        .with_state(secret))
}

/// All hooks that subscribe to an event get the same delivery id, possibly with different payloads.
/// So the subject includes the hook. The path separates the projects in `/github/{project}`.
#[idempotent(key = delivery.id, subject = format!("{} {}", uri.path(), delivery.hook_id))]
async fn handle_delivery(OriginalUri(uri): OriginalUri, delivery: Delivery) -> String {
    // Do the work here. Return a 2xx also for the events that you ignore, such as `ping`.
    // Return a 503 if a row that you expect is not committed yet.
    let repository = &delivery.payload["repository"]["full_name"];
    format!("handled {} in {repository}\n", delivery.event)
}

/// Extracts a delivery whose payload has a valid signature.
struct Delivery {
    id: String,
    hook_id: String,
    event: String,
    payload: Value,
}

impl<S> FromRequest<S> for Delivery
where
    S: Send + Sync,
    Secret: FromRef<S>,
{
    type Rejection = Rejection;

    async fn from_request(request: Request, state: &S) -> Result<Self, Rejection> {
        let id = required_header(request.headers(), "x-github-delivery")?;
        let hook_id = required_header(request.headers(), "x-github-hook-id")?;
        let event = required_header(request.headers(), "x-github-event")?;
        let header = required_header(request.headers(), "x-hub-signature-256")?;

        // The signature covers the raw bytes, so they are parsed only afterwards.
        let body = Bytes::from_request(request, state).await?;
        let signature = header
            .strip_prefix("sha256=")
            .and_then(|digits| hex::decode(digits).ok());
        Secret::from_ref(state).verify("", &body, signature)?;

        // A new hook sends a form by default.
        if body.starts_with(b"payload=") {
            let reason = "the GitHub hook sends a form: set its content type to `application/json`";
            return Err(Rejection::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, reason));
        }
        let payload = serde_json::from_slice(&body)?;
        Ok(Self {
            id,
            hook_id,
            event,
            payload,
        })
    }
}
