//! The client of Stripe's API. It decides which answers are a result, and which are an error.
//!
//! Stripe stores its answer under the idempotency key, also a 5xx, and repeats it for a day. A 5xx
//! says nothing about the effect, and asking again with the same key does not help. So a request
//! that is safe to repeat has no lasting key, and a read follows a 5xx.

mod intents;
mod refunds;
mod error;

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use axum::http::Method;
use idempotent_runtime::workflow::CallSafety;
use serde::de::DeserializeOwned;
use serde_json::Value;

pub(crate) use self::{
    error::{Decline, StripeError},
    intents::{Confirmation, Creation, NewIntent, PaymentMethod, Purpose, Status},
    refunds::{MAX_REFUND_TIME, RefundStatus},
};

/// Stripe remembers a key for 24 hours. The last hour is a margin for slow requests and clocks.
pub(crate) const STRIPE_KEYS: CallSafety = CallSafety::KeyValidFor(Duration::from_hours(23));

/// Carries a request to Stripe. Billing adds a rate limit here, and tests use a model of Stripe.
#[async_trait]
pub(crate) trait Transport: Send + Sync {
    /// Returns the body of a 2xx.
    async fn send(&self, request: Request) -> Result<Value, StripeError>;
}

pub(crate) struct Request {
    pub(crate) method: Method,
    /// The part of the path after `/v1/`.
    pub(crate) path: String,
    pub(crate) key: Option<String>,
    pub(crate) parameters: Vec<(String, String)>,
}

impl Request {
    fn new(method: Method, path: impl Into<String>) -> Self {
        Self {
            method,
            path: path.into(),
            key: None,
            parameters: Vec::new(),
        }
    }

    fn key(mut self, key: impl Into<String>) -> Self {
        self.key = Some(key.into());
        self
    }

    fn parameter(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.parameters.push((name.into(), value.into()));
        self
    }
}

#[derive(Clone)]
pub(crate) struct Stripe {
    transport: Arc<dyn Transport>,
}

impl Stripe {
    pub(crate) fn new(transport: impl Transport + 'static) -> Self {
        let transport = Arc::new(transport);
        Self { transport }
    }

    async fn send<T: DeserializeOwned>(&self, request: Request) -> Result<T, StripeError> {
        let body = self.transport.send(request).await?;
        serde_json::from_value(body).map_err(StripeError::Unexpected)
    }
}
