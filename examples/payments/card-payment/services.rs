//! The client of the payment provider and the warehouse. It decides which answers are a result.
//!
//! A result is final. If a 429 counted as a declined card, one busy second at the provider would
//! lose the sale. So only an answer about the payment or the parcel itself is an `Ok`.

use std::{io, time::Duration};

use axum::http::StatusCode;
use idempotent_runtime::workflow::CallSafety;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::fake::FakeApi;

/// This provider keeps a key for 24 hours, as Stripe does. One hour is a margin for clocks that
/// differ. Look up the time of your provider: a value that is too long can charge twice.
pub(crate) const PROVIDER_KEYS: CallSafety = CallSafety::KeyValidFor(Duration::from_hours(23));

/// The warehouse keeps a key for three days.
pub(crate) const WAREHOUSE_KEYS: CallSafety = CallSafety::KeyValidFor(Duration::from_hours(71));

#[derive(Serialize, Deserialize)]
pub(crate) enum Charge {
    /// Contains the id of the charge.
    Paid(String),
    Declined,
}

#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Shipment {
    Sent,
    Impossible,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error("the service has answered {0}")]
    Status(StatusCode),
    #[error("the service reports the status {0:?}")]
    NotSucceeded(String),
    #[error("the service has not answered")]
    Network(#[from] io::Error),
}

impl CallError {
    /// This try had no effect, and the same request can never succeed.
    pub(crate) fn is_invalid(&self) -> bool {
        matches!(self, Self::Status(StatusCode::BAD_REQUEST))
    }

    /// This try had no effect, but a later one can succeed. A timeout, a 409 and a 5xx are not
    /// listed, because the service may have acted.
    pub(crate) fn had_no_effect(&self) -> bool {
        match self {
            Self::Status(status) => matches!(status.as_u16(), 401 | 403 | 429),
            Self::NotSucceeded(_) => false,
            Self::Network(error) => error.kind() == io::ErrorKind::ConnectionRefused,
        }
    }
}

pub(crate) struct Services {
    /// Replace this with an HTTP client that neither retries nor follows redirects. Otherwise a
    /// refused connection does not prove that nothing was sent.
    pub(crate) api: FakeApi,
}

impl Services {
    pub(crate) fn new(api: FakeApi) -> Self {
        Self { api }
    }

    pub(crate) async fn charge(&self, key: String, body: &Value) -> Result<Charge, CallError> {
        match self.create("/charges", &key, body).await {
            Err(CallError::Status(StatusCode::PAYMENT_REQUIRED)) => Ok(Charge::Declined),
            answer => answer.map(Charge::Paid),
        }
    }

    pub(crate) async fn ship(&self, key: String, body: &Value) -> Result<Shipment, CallError> {
        match self.create("/shipments", &key, body).await {
            Err(CallError::Status(StatusCode::GONE)) => Ok(Shipment::Impossible),
            answer => answer.map(|_id| Shipment::Sent),
        }
    }

    pub(crate) async fn refund(&self, key: String, body: &Value) -> Result<String, CallError> {
        self.create("/refunds", &key, body).await
    }

    /// Returns the id of the new charge, shipment or refund. After an error or a crash a call runs
    /// again, and only `key` prevents a second effect.
    async fn create(&self, path: &str, key: &str, body: &Value) -> Result<String, CallError> {
        let (status, mut object) = self.api.post(path, key, body).await?;
        // A service may store a 5xx under the key and repeat it, although it has acted. So we look
        // for the effect. Finding nothing is no proof, because the service may still act. Then the
        // call stays in doubt: an alert fires after an hour, and an operator decides.
        if status.is_server_error() {
            object = self.api.find(key).await.unwrap_or_default();
        }
        let object = object.ok_or(CallError::Status(status))?;
        // Even a 201 can say "pending" or "failed". If your provider usually does, add a wait, as
        // the example `production` does.
        match object.status {
            "succeeded" => Ok(object.id),
            other => Err(CallError::NotSucceeded(other.to_owned())),
        }
    }
}
