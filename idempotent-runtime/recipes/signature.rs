//! What the webhook recipes share: secrets, signatures and rejections.

use std::time::{Duration, UNIX_EPOCH};

use axum::{
    BoxError,
    extract::rejection::BytesRejection,
    http::{HeaderMap, StatusCode},
    response::{IntoResponse, Response},
};
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

/// How far a signed timestamp may be from the current time. The libraries of Stripe and Standard
/// Webhooks have the same default.
pub(crate) const TOLERANCE: Duration = Duration::from_mins(5);

/// A signing secret that only the provider and this service know.
#[derive(Clone)]
pub(crate) struct Secret(Hmac<Sha256>);

impl Secret {
    /// Fails if the secret is empty, because anybody could sign with it.
    pub(crate) fn new(secret: &[u8]) -> Result<Self, BoxError> {
        // `whsec_` is the prefix of many secrets, and remains if a template lacks its variable.
        if matches!(secret.trim_ascii(), b"" | b"whsec_") {
            return Err("the webhook secret is empty: copy it from the provider's settings".into());
        }
        Ok(Self(Hmac::new_from_slice(secret)?))
    }

    /// Succeeds if one of the signatures is the HMAC-SHA256 of `prefix` followed by `body`. A
    /// provider sends several signatures while a secret is being rotated.
    pub(crate) fn verify(
        &self,
        prefix: &str,
        body: &[u8],
        signatures: impl IntoIterator<Item = Vec<u8>>,
    ) -> Result<(), Rejection> {
        let expected = self.0.clone().chain_update(prefix).chain_update(body);
        for signature in signatures {
            // `verify_slice` compares in constant time.
            if expected.clone().verify_slice(&signature).is_ok() {
                return Ok(());
            }
        }
        Err(Rejection::unauthorized(
            "no signature matches: check the webhook secret",
        ))
    }
}

/// Rejects an old delivery, so that nobody can capture it and send it again after its record has
/// expired. `timestamp` is in seconds since 1970.
pub(crate) fn check_timestamp(timestamp: &str, tolerance: Duration) -> Result<(), Rejection> {
    let Ok(signed_at) = timestamp.parse().map(Duration::from_secs) else {
        return Err(Rejection::unauthorized(
            "the signature has no valid timestamp",
        ));
    };
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    if now.abs_diff(signed_at) > tolerance {
        return Err(Rejection::unauthorized(
            "the timestamp is too old or too new: check the clock of this server",
        ));
    }
    Ok(())
}

pub(crate) fn required_header(headers: &HeaderMap, name: &str) -> Result<String, Rejection> {
    match headers.get(name).and_then(|value| value.to_str().ok()) {
        Some(value) if !value.is_empty() => Ok(value.to_owned()),
        _ => Err(Rejection::unauthorized(format!(
            "the header `{name}` is missing"
        ))),
    }
}

/// A rejected delivery may be a lost event. So the reason goes into the log and into the response,
/// which the provider shows in its list of deliveries.
pub(crate) struct Rejection {
    status: StatusCode,
    reason: String,
}

impl Rejection {
    pub(crate) fn new(status: StatusCode, reason: impl Into<String>) -> Self {
        Self {
            status,
            reason: reason.into(),
        }
    }

    fn unauthorized(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, reason)
    }
}

impl From<BytesRejection> for Rejection {
    fn from(rejection: BytesRejection) -> Self {
        Self::new(rejection.status(), rejection.body_text())
    }
}

impl From<serde_json::Error> for Rejection {
    fn from(error: serde_json::Error) -> Self {
        // The message of the error can quote the body, which must not be logged.
        let line = error.line();
        let column = error.column();
        let reason = format!("the body is not the expected JSON at line {line}, column {column}");
        Self::new(StatusCode::BAD_REQUEST, reason)
    }
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        tracing::warn!(status = %self.status, "a webhook delivery was rejected: {}", self.reason);
        (self.status, self.reason).into_response()
    }
}
