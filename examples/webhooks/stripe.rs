//! Handles each event of a Stripe webhook endpoint once.
//!
//! This is for events such as disputes and subscriptions. If a workflow waits for the payment, the
//! handler only calls `IdempotencyRuntime::wake`, and needs no `#[idempotent]`.
//!
//! Stripe retries an event for three days, and its record is kept for a week. **A manual resend
//! after a week runs the handler again**, and Stripe allows one for 30 days. If that must not
//! repeat the effect, also write the event id into a unique column of your own table, in the same
//! transaction as the work. Otherwise a retry can find the id of work that has failed, and skip it.
//!
//! Events can arrive in any order. Two events with different ids can report the same change, and
//! then both run. Give each endpoint its own route and secret, also the one for Stripe Connect.

use std::time::Duration;

use axum::{
    BoxError,
    body::Bytes,
    extract::{FromRef, FromRequest, Request},
    routing::{MethodRouter, post},
};
use idempotent_runtime::idempotent;
use serde::Deserialize;

use super::signature::{Rejection, Secret, check_timestamp, required_header};

/// Returns the route of one endpoint. `secret` is its signing secret, `whsec_..`, from your
/// configuration. `tolerance` is normally `signature::TOLERANCE`.
pub(crate) fn route(secret: &str, tolerance: Duration) -> Result<MethodRouter, BoxError> {
    let secret = Secret::new(secret.as_bytes())?;
    Ok(post(handle_event).with_state(Endpoint { secret, tolerance }))
}

/// The constant subject is safe only because the extractor has verified the signature. While the
/// store is down, Stripe gets a 503 and retries later.
#[idempotent(key = event.id, subject = "webhook:stripe")]
async fn handle_event(event: Event) -> String {
    // Do the work here. Return a 2xx also for the types that you ignore, or Stripe retries.
    // Return a 503 if a row that you expect is not committed yet.
    format!("handled {}\n", event.r#type)
}

#[derive(Clone)]
struct Endpoint {
    secret: Secret,
    tolerance: Duration,
}

/// Extracts an event with a valid signature. `Json<Event>` would skip the verification.
#[derive(Deserialize)]
struct Event {
    id: String,
    r#type: String,
}

impl<S> FromRequest<S> for Event
where
    S: Send + Sync,
    Endpoint: FromRef<S>,
{
    type Rejection = Rejection;

    async fn from_request(request: Request, state: &S) -> Result<Self, Rejection> {
        let Endpoint { secret, tolerance } = Endpoint::from_ref(state);
        let header = required_header(request.headers(), "stripe-signature")?;
        let timestamp = fields(&header, "t=").next().unwrap_or_default();
        check_timestamp(timestamp, tolerance)?;

        // The signature covers the raw bytes, so they are parsed only afterwards.
        let body = Bytes::from_request(request, state).await?;
        let signatures = fields(&header, "v1=").filter_map(|digits| hex::decode(digits).ok());
        secret.verify(&format!("{timestamp}."), &body, signatures)?;

        Ok(serde_json::from_slice(&body)?)
    }
}

/// Returns the values after `prefix` in a header such as `t=1700000000,v1=6750..,v1=0dc0..`.
fn fields<'a>(header: &'a str, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    header
        .split(',')
        .filter_map(move |field| field.strip_prefix(prefix))
}
