//! GitHub puts the id of a delivery into a header. The extractor checks the signature of the raw
//! body. The id itself is not signed, so nobody else may see these requests: use TLS.

use axum::{body::Bytes, extract::FromRequest, extract::Request, http::StatusCode};
use idempotent_runtime::idempotent;
use serde_json::Value;

use super::signature::{self, Secrets};

pub(crate) struct Delivery {
    id: String,
    event: Value,
}

impl<S: Send + Sync> FromRequest<S> for Delivery {
    type Rejection = StatusCode;
    async fn from_request(request: Request, state: &S) -> Result<Self, StatusCode> {
        let secret = request
            .extensions()
            .get()
            .map(|secrets: &Secrets| secrets.github);
        let headers = request.headers().clone();
        let header = |name| headers.get(name)?.to_str().ok();
        let body = Bytes::from_request(request, state)
            .await
            .map_err(|error| error.status())?;
        let signature = header("x-hub-signature-256").and_then(|it| it.strip_prefix("sha256="));
        let is_valid = |secret| signature::is_valid(secret, &body, signature.unwrap_or_default());
        secret
            .filter(|secret| is_valid(secret))
            .ok_or(StatusCode::UNAUTHORIZED)?;
        let id = header("x-github-delivery")
            .ok_or(StatusCode::BAD_REQUEST)?
            .to_owned();
        let event = serde_json::from_slice(&body).map_err(|_| StatusCode::BAD_REQUEST)?;
        Ok(Self { id, event })
    }
}

/// Runs once for each delivery. On the page of GitHub, somebody can send it again for three days.
#[idempotent(key = delivery.id, subject = "github", retention = "96h")]
pub(crate) async fn github(delivery: Delivery) -> String {
    format!(
        "handled a push to {}\n",
        delivery.event["repository"]["full_name"]
    )
}
