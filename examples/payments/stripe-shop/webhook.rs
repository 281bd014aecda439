//! Stripe's webhook only wakes the workflow of the payment, which then reads the payment itself. So
//! an event may be early, late, repeated or lost.

use std::time::{Duration, UNIX_EPOCH};

use axum::{
    body::Bytes,
    extract::State,
    http::{HeaderMap, StatusCode},
    routing::{MethodRouter, post},
};
use hmac::{Hmac, KeyInit, Mac};
use idempotent_runtime::{BoxError, IdempotencyRuntime};
use serde_json::Value;
use sha2::Sha256;

use crate::shop::Shop;

/// How far the signed time may be from the current time.
const MAX_SIGNATURE_AGE: Duration = Duration::from_mins(5);

pub(crate) type Secret = Hmac<Sha256>;

/// `text` is the signing secret of the endpoint.
pub(crate) fn secret(text: &str) -> Result<Secret, BoxError> {
    if text.strip_prefix("whsec_").is_none_or(str::is_empty) {
        return Err("set STRIPE_WEBHOOK_SECRET to the secret that begins with `whsec_`".into());
    }
    Ok(Secret::new_from_slice(text.as_bytes())?)
}

pub(crate) fn route(secret: Secret, runtime: IdempotencyRuntime) -> MethodRouter<Shop> {
    post(wake).with_state((secret, runtime))
}

async fn wake(
    State((secret, runtime)): State<(Secret, IdempotencyRuntime)>,
    headers: HeaderMap,
    body: Bytes,
) -> StatusCode {
    if !is_signed(secret, &headers, &body) {
        tracing::warn!("a webhook has no valid signature: check the secret and the clock");
        return StatusCode::UNAUTHORIZED;
    }
    let Ok(event) = serde_json::from_slice::<Value>(&body) else {
        return StatusCode::BAD_REQUEST;
    };
    // Stripe also reports the payments of other applications in the same account. They get a 200,
    // as does an order that has ended.
    let id = event.pointer("/data/object/metadata/workflow");
    if let Some(id) = id.and_then(Value::as_str)
        && let Err(error) = runtime.wake(id).await
    {
        tracing::warn!(%error, "a workflow was not woken, so Stripe must send the event again");
        return StatusCode::SERVICE_UNAVAILABLE;
    }
    StatusCode::OK
}

/// The header looks like `t=1700000000,v1=6750..`. It has two signatures while a secret is rotated.
fn is_signed(secret: Secret, headers: &HeaderMap, body: &[u8]) -> bool {
    let header = headers.get("stripe-signature");
    let header = header.and_then(|value| value.to_str().ok()).unwrap_or("");
    let values = |prefix| (header.split(',')).filter_map(move |field| field.strip_prefix(prefix));
    let Some(Ok(seconds)) = values("t=").next().map(str::parse) else {
        return false;
    };
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    if now.abs_diff(Duration::from_secs(seconds)) > MAX_SIGNATURE_AGE {
        return false;
    }
    let expected = secret
        .chain_update(format!("{seconds}."))
        .chain_update(body);
    let mut signatures = values("v1=").filter_map(|digits| hex::decode(digits).ok());
    // `verify_slice` compares in constant time.
    signatures.any(|signature| expected.clone().verify_slice(&signature).is_ok())
}
