//! The shop's client for the payment provider and the warehouse.
//!
//! Only the answers that the shop knows are an `Ok`. A 202 "pending" is not a payment.

use std::time::Duration;

use idempotent_runtime::{BoxError, KeyLifetime};
use reqwest::{Client, RequestBuilder, StatusCode, redirect::Policy};
use serde::{Deserialize, Serialize};

use crate::order::Order;

pub(crate) const PROVIDER_KEYS: KeyLifetime = KeyLifetime::AtLeast(Duration::from_hours(24));
/// This warehouse ships each request again. So a shipment in doubt waits for an operator.
pub(crate) const WAREHOUSE_KEYS: KeyLifetime = KeyLifetime::NoKeys;

/// The provider's answer. A declined card is an answer, not an error.
#[derive(Serialize, Deserialize)]
pub(crate) enum Charge {
    /// Contains the id of the charge.
    Paid(String),
    Declined,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Shipment {
    Sent,
    Impossible,
}

pub(crate) struct Services {
    client: Client,
    url: String,
}

impl Services {
    pub(crate) fn new(url: String) -> reqwest::Result<Self> {
        let client = Client::builder()
            .no_proxy()
            .redirect(Policy::none())
            .build()?;
        Ok(Self { client, url })
    }

    /// Charges the saved card of the customer.
    pub(crate) async fn charge(&self, key: String, order: &Order) -> Result<Charge, BoxError> {
        let request = self.post("charges", order).header("Idempotency-Key", key);
        let response = request.send().await?;
        match response.status() {
            StatusCode::CREATED => Ok(Charge::Paid(response.text().await?)),
            StatusCode::PAYMENT_REQUIRED => Ok(Charge::Declined),
            status => Err(format!("the provider answered {status}").into()),
        }
    }

    pub(crate) async fn refund(&self, key: String, charge_id: &str) -> Result<(), BoxError> {
        let request = self.post("refunds", &charge_id);
        let response = request.header("Idempotency-Key", key).send().await?;
        match response.status() {
            StatusCode::CREATED => Ok(()),
            status => Err(format!("the provider answered {status}").into()),
        }
    }

    pub(crate) async fn ship(&self, order: &Order) -> Result<Shipment, BoxError> {
        match self.post("shipments", order).send().await?.status() {
            StatusCode::CREATED => Ok(Shipment::Sent),
            StatusCode::GONE => Ok(Shipment::Impossible),
            status => Err(format!("the warehouse answered {status}").into()),
        }
    }

    fn post(&self, path: &str, body: &impl Serialize) -> RequestBuilder {
        self.client.post(format!("{}/{path}", self.url)).json(body)
    }
}

/// Without a connection nothing was sent, because the client neither retries nor follows redirects.
pub(crate) fn is_refused(error: &BoxError) -> bool {
    error.downcast_ref().is_some_and(reqwest::Error::is_connect)
}
