//! The client of the warehouse. Adapt it to the API of yours.

use idempotent_runtime::BoxError;
use reqwest::{Client, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::json;

#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) enum Shipment {
    Sent,
    /// The warehouse has not sent this parcel, and never will.
    Refused,
}

#[derive(Clone)]
pub(crate) struct Warehouse {
    pub(crate) client: Client,
    pub(crate) url: String,
}

impl Warehouse {
    pub(crate) async fn ship(
        &self,
        key: String,
        order: i64,
        customer: i64,
        item: &str,
    ) -> Result<Shipment, BoxError> {
        let response = self
            .client
            .post(format!("{}/shipments", self.url))
            .header("Idempotency-Key", key)
            .json(&json!({ "order": order, "customer": customer, "item": item }))
            .send()
            .await?;
        if response.status() == StatusCode::GONE {
            return Ok(Shipment::Refused);
        }
        match response.error_for_status()?.status() {
            StatusCode::CREATED => Ok(Shipment::Sent),
            status => Err(format!("the warehouse answered {status}").into()),
        }
    }
}

/// True if the warehouse has not run the request, and never will, as with a wrong address.
pub(crate) fn is_invalid(error: &BoxError) -> bool {
    let status = error.downcast_ref().and_then(reqwest::Error::status);
    matches!(status.map(u16::from), Some(400 | 422))
}

/// True if the warehouse has not run the request.
pub(crate) fn had_no_effect(error: &BoxError) -> bool {
    error.downcast_ref().is_some_and(|error: &reqwest::Error| {
        let status = error.status().map(u16::from);
        error.is_connect() || matches!(status, Some(401 | 403 | 429))
    })
}
