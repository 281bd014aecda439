//! The client of Stripe's API. It decides which answers are a result, and which are an error.
//!
//! Stripe stores its answer under the idempotency key, also a 5xx, and repeats it for a day. A 5xx
//! says nothing about the effect, and asking again with the same key does not help. So a request
//! that is safe to repeat has no lasting key, and a read follows a 5xx.

mod intents;
mod refunds;
mod error;

use std::time::Duration;

use axum::http::Method;
use idempotent_runtime::workflow::CallSafety;
use reqwest::Client;
use serde::de::DeserializeOwned;
use serde_json::Value;

pub(crate) use self::{
    error::StripeError,
    intents::{Confirmation, Creation, NewIntent, PaymentMethod, Status},
    refunds::{MAX_REFUND_TIME, RefundStatus},
};

/// Stripe remembers a key for 24 hours. The last hour is a margin for slow requests and clocks.
pub(crate) const STRIPE_KEYS: CallSafety = CallSafety::KeyValidFor(Duration::from_hours(23));

/// Without this header, a setting of the account decides the format of the answers.
const API_VERSION: &str = "2026-12-16.endive";

struct Request {
    method: Method,
    /// The part of the path after `/v1/`.
    path: String,
    key: Option<String>,
    parameters: Vec<(String, String)>,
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
    client: Client,
    url: String,
    secret_key: String,
}

impl Stripe {
    pub(crate) fn new(client: Client, url: String, secret_key: String) -> Self {
        Self {
            client,
            url,
            secret_key,
        }
    }

    async fn send<T: DeserializeOwned>(&self, request: Request) -> Result<T, StripeError> {
        let url = format!("{}/v1/{}", self.url, request.path);
        let mut builder = match request.method {
            Method::GET => self.client.get(url).query(&request.parameters),
            method => self.client.request(method, url).form(&request.parameters),
        };
        if let Some(key) = request.key {
            builder = builder.header("Idempotency-Key", key);
        }
        let response = builder
            .bearer_auth(&self.secret_key)
            .header("Stripe-Version", API_VERSION)
            .send()
            .await
            .map_err(StripeError::from_network)?;
        if !response.status().is_success() {
            return Err(StripeError::from_answer(response).await);
        }
        let body: Value = response.json().await.map_err(StripeError::from_network)?;
        serde_json::from_value(body).map_err(StripeError::Unexpected)
    }
}
