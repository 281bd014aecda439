//! The client of the warehouse. Adapt it to the API of yours.

use std::time::Duration;

use axum::{Json, Router, routing::post};
use idempotent_runtime::{BoxError, KeyLifetime};
use reqwest::{Client, StatusCode};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

/// How long the warehouse remembers a key. Look this up: a wrong value can ship twice.
pub(crate) const WAREHOUSE_KEYS: KeyLifetime = KeyLifetime::AtLeast(Duration::from_hours(24));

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
        match request.send().await?.status() {
            StatusCode::CREATED => Ok(Shipment::Sent),
            StatusCode::GONE => Ok(Shipment::Refused),
            status => Err(format!("the warehouse answered {status}").into()),
        }
    }
}

pub(crate) fn is_unreachable(error: &BoxError) -> bool {
    error.downcast_ref().is_some_and(reqwest::Error::is_connect)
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
