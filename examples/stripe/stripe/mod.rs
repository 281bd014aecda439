//! The client of Stripe's API.
//!
//! Stripe stores its answer under the idempotency key, also a 500, and repeats it for a day. A 500
//! says nothing about the effect, and asking again with the same key does not help.

mod intents;
mod refunds;
mod error;

use std::time::Duration;

use idempotent_runtime::KeyLifetime;
use reqwest::{Client, RequestBuilder};
use serde::de::DeserializeOwned;

pub(crate) use self::{
    error::StripeError,
    intents::{NewIntent, PaymentMethod, Status},
};

/// How long Stripe remembers a key.
pub(crate) const STRIPE_KEYS: KeyLifetime = KeyLifetime::AtLeast(Duration::from_hours(24));

/// Without this header, a setting of the account decides the format of the answers.
const API_VERSION: &str = "2025-03-31.basil";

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

    fn get(&self, path: &str) -> RequestBuilder {
        self.client.get(format!("{}/v1/{path}", self.url))
    }

    fn post(&self, path: &str, key: Option<&str>) -> RequestBuilder {
        let request = self.client.post(format!("{}/v1/{path}", self.url));
        match key {
            Some(key) => request.header("Idempotency-Key", key),
            None => request,
        }
    }

    async fn send<T: DeserializeOwned>(&self, request: RequestBuilder) -> Result<T, StripeError> {
        let request = request.bearer_auth(&self.secret_key);
        let response = request.header("Stripe-Version", API_VERSION).send().await?;
        if !response.status().is_success() {
            return Err(StripeError::from_response(response).await);
        }
        Ok(response.json().await?)
    }
}
