//! A warehouse that sends one parcel for each key, and refuses vases.

use std::{collections::HashMap, sync::Arc};

use axum::{
    Json,
    extract::State,
    http::{HeaderMap, StatusCode},
};
use parking_lot::Mutex;
use serde_json::Value;

use super::{
    World,
    faults::{Call, Fault},
};

#[derive(Default)]
pub(crate) struct Warehouse {
    /// The order and the answer of each key.
    requests: Mutex<HashMap<String, (i64, StatusCode)>>,
}

impl Warehouse {
    /// The answer to each key of this order: 201 for a parcel, and 410 for a refusal.
    pub(crate) fn answers(&self, order: i64) -> Vec<u16> {
        let requests = self.requests.lock();
        let own = requests.values().filter(|(id, _)| *id == order);
        own.map(|(_, status)| status.as_u16()).collect()
    }

    pub(crate) fn keys(&self) -> Vec<String> {
        self.requests.lock().keys().cloned().collect()
    }
}

pub(super) async fn ship(
    State(world): State<Arc<World>>,
    headers: HeaderMap,
    Json(parcel): Json<Value>,
) -> StatusCode {
    let fault = world.faults.next(Call::Ship, false);
    if let Some(Fault::Rejected(status)) = fault {
        return StatusCode::from_u16(status).unwrap();
    }
    let status = match parcel["item"].as_str() {
        Some("vase") => StatusCode::GONE,
        _ => StatusCode::CREATED,
    };
    let key = headers["idempotency-key"].to_str().unwrap().to_owned();
    let order = parcel["order"].as_i64().unwrap();
    world.warehouse.requests.lock().insert(key, (order, status));
    world.faults.latency().await;
    match fault {
        Some(Fault::LostAnswer) => StatusCode::GATEWAY_TIMEOUT,
        _ => status,
    }
}
