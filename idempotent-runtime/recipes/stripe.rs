//! Stripe sends an event until it gets a 2xx. The extractor checks the signature of the raw body,
//! and its age.

use std::time::{Duration, UNIX_EPOCH};

use axum::{body::Bytes, extract::FromRequest, extract::Request, http::StatusCode};
use idempotent_runtime::idempotent;

use super::signature::{self, Secrets};

#[derive(serde::Deserialize)]
pub(crate) struct StripeEvent {
    id: String,
    r#type: String,
}

impl<S: Send + Sync> FromRequest<S> for StripeEvent {
    type Rejection = StatusCode;
    async fn from_request(request: Request, state: &S) -> Result<Self, StatusCode> {
        let secret = request
            .extensions()
            .get()
            .map(|secrets: &Secrets| secrets.stripe);
        let header = request.headers().get("stripe-signature").cloned();
        let body = Bytes::from_request(request, state)
            .await
            .map_err(|error| error.status())?;
        let is_valid = || {
            let (time, signatures) = header.as_ref()?.to_str().ok()?.split_once(',')?;
            let time = time.strip_prefix("t=")?;
            let sent = UNIX_EPOCH.checked_add(Duration::from_secs(time.parse().ok()?))?;
            let is_old = sent.elapsed().is_ok_and(|age| age > Duration::from_mins(5));
            let (secret, signed) = (secret?, [time.as_bytes(), b".", &body].concat());
            let mut signatures = signatures
                .split(',')
                .filter_map(|it| it.strip_prefix("v1="));
            Some(!is_old && signatures.any(|it| signature::is_valid(secret, &signed, it)))
        };
        is_valid()
            .filter(|is_valid| *is_valid)
            .ok_or(StatusCode::UNAUTHORIZED)?;
        serde_json::from_slice(&body).map_err(|_| StatusCode::BAD_REQUEST)
    }
}

/// All events have one caller, Stripe. This is only safe because the signature was checked.
#[idempotent(key = event.id, subject = "stripe")]
pub(crate) async fn stripe(event: StripeEvent) -> String {
    format!("handled {}\n", event.r#type)
}
