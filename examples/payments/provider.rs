//! The shop's client for the payment provider.

use std::time::Duration;

use axum::BoxError;
use reqwest::{Client, StatusCode, redirect::Policy};
use serde::{Deserialize, Serialize};

/// How long the provider promises to remember a key. Real providers promise a day or more.
pub(crate) const KEY_LIFETIME: Duration = Duration::from_secs(8);
/// The reconciliation job needs this timeout, because `call_timeout` only covers steps.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The provider's answer. A declined card is an answer, not an error.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Charge {
    /// Contains the id of the charge.
    Paid(String),
    Declined,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ChargeRequest {
    pub(crate) customer: String,
    pub(crate) amount: i64,
    /// The provider keeps this string with the charge, also after it has forgotten the key.
    pub(crate) reference: String,
}

#[derive(Clone)]
pub(crate) struct Provider {
    client: Client,
    url: String,
}

impl Provider {
    pub(crate) fn new(url: String) -> reqwest::Result<Self> {
        let client = Client::builder()
            .no_proxy()
            .redirect(Policy::none())
            .timeout(REQUEST_TIMEOUT)
            .build()?;
        Ok(Self { client, url })
    }

    /// Charges the saved card of the customer.
    pub(crate) async fn charge(
        &self,
        key: String,
        customer: &str,
        amount: i64,
    ) -> Result<Charge, BoxError> {
        let response = self
            .client
            .post(format!("{}/charges", self.url))
            .header("Idempotency-Key", &key)
            .json(&ChargeRequest {
                customer: customer.to_owned(),
                amount,
                reference: key,
            })
            .send()
            .await?;
        match response.status() {
            StatusCode::OK => Ok(Charge::Paid(response.json().await?)),
            StatusCode::PAYMENT_REQUIRED => Ok(Charge::Declined),
            // A 202 "pending" or a redirect is not a payment either.
            status => Err(format!("the provider answered {status}").into()),
        }
    }

    /// Finds the charge that was sent with this key. `None` must be a proof that there is no such
    /// charge. So a 404 is an error here, because it could also come from a proxy.
    pub(crate) async fn find_charge(&self, key: &str) -> reqwest::Result<Option<Charge>> {
        let request = self.client.get(format!("{}/references/{key}", self.url));
        request.send().await?.error_for_status()?.json().await
    }

    /// Refunds a whole charge. This call is safe to repeat, because the provider refunds each
    /// charge only once. A partial refund would need an idempotency key.
    pub(crate) async fn refund(&self, charge_id: &str) -> Result<(), BoxError> {
        let request = self.client.put(format!("{}/refunds/{charge_id}", self.url));
        match request.send().await?.status() {
            StatusCode::OK => Ok(()),
            status => Err(format!("the provider answered {status}").into()),
        }
    }
}
