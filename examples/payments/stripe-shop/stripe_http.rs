//! Sends the requests of Stripe's client over HTTP.

use async_trait::async_trait;
use reqwest::{Client, Method, Response};
use serde_json::Value;

use crate::stripe::{Request, StripeError, Transport};

/// Without this header, a setting of the account decides the format of the answers.
const API_VERSION: &str = "2026-12-16.endive";

pub(crate) struct StripeHttp {
    client: Client,
    url: String,
    secret_key: String,
}

impl StripeHttp {
    pub(crate) fn new(client: Client, url: String, secret_key: String) -> Self {
        Self {
            client,
            url,
            secret_key,
        }
    }
}

#[async_trait]
impl Transport for StripeHttp {
    async fn send(&self, request: Request) -> Result<Value, StripeError> {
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
            .map_err(network_error)?;
        if !response.status().is_success() {
            return Err(answer_error(response).await);
        }
        response.json().await.map_err(network_error)
    }
}

fn network_error(error: reqwest::Error) -> StripeError {
    if error.is_connect() {
        StripeError::NotSent(error.into())
    } else {
        StripeError::NoAnswer(error.into())
    }
}

async fn answer_error(response: Response) -> StripeError {
    let status = response.status().as_u16();
    let body: Value = response.json().await.unwrap_or_default();
    let field = |path| body.pointer(path).and_then(Value::as_str);
    let code = field("/error/code").or_else(|| field("/error/type"));
    let code = code.unwrap_or("no code").to_owned();
    let param = field("/error/param").map(str::to_owned);
    StripeError::Answer {
        status,
        code,
        param,
        is_card_error: field("/error/type") == Some("card_error"),
        decline_code: field("/error/decline_code").map(str::to_owned),
        advice_code: field("/error/advice_code").map(str::to_owned),
    }
}
