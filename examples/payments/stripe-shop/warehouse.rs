//! The client of the warehouse. Adapt it to the API of yours.

use std::time::Duration;

use axum::{Json, Router, routing::post};
use idempotent_runtime::{BoxError, workflow::CallSafety};
use reqwest::{Client, StatusCode};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

/// How long the warehouse remembers a key. Look this up: a wrong value can ship twice. This one
/// remembers it for 24 hours, and the last hour is a margin.
pub(crate) const WAREHOUSE_KEYS: CallSafety = CallSafety::KeyValidFor(Duration::from_hours(23));

#[derive(Serialize, Deserialize)]
pub(crate) struct Parcel {
    pub(crate) order: i64,
    pub(crate) customer: i64,
    pub(crate) item: String,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Shipment {
    Sent,
    /// The warehouse has not sent this parcel, and never will.
    Refused,
}

#[derive(Clone)]
pub(crate) struct Warehouse {
    client: Client,
    url: String,
}

impl Warehouse {
    pub(crate) fn new(client: Client, url: String) -> Self {
        Self { client, url }
    }

    pub(crate) async fn ship(&self, key: String, parcel: &Parcel) -> Result<Shipment, BoxError> {
        let request = self.client.post(format!("{}/shipments", self.url));
        let request = request.header("Idempotency-Key", key).json(parcel);
        let response = request.send().await?;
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

/// Answers as a warehouse does, so that you can try the shop without one.
pub(crate) async fn serve_demo(address: &str) -> Result<(), BoxError> {
    let ship = async |Json(parcel): Json<Parcel>| match parcel.item.as_str() {
        "vase" => StatusCode::GONE,
        _ => StatusCode::CREATED,
    };
    let listener = TcpListener::bind(address).await?;
    println!("Listening on http://{}", listener.local_addr()?);
    Ok(axum::serve(listener, Router::new().route("/shipments", post(ship))).await?)
}
