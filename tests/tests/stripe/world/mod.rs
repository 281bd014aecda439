//! Everything outside the shop: Stripe and the warehouse.

mod proxy;
mod sessions;
mod account;
mod webhooks;
mod warehouse;
mod faults;
mod emulator;

use std::{collections::HashMap, sync::Arc};

use axum::{Router, routing::post};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::{net::TcpListener, sync::watch};

pub(crate) use self::{
    emulator::Method,
    faults::{Call, Fault},
    webhooks::{Delivery, WEBHOOK_SECRET, signature},
};

pub(crate) struct World {
    /// The address of Stripe's API and of the warehouse.
    pub(crate) url: String,
    pub(crate) emulator: emulator::Emulator,
    pub(crate) faults: faults::Faults,
    pub(crate) webhooks: webhooks::Webhooks,
    pub(crate) warehouse: warehouse::Warehouse,
    pub(crate) sessions: sessions::Sessions,
    /// The replicas that are running, as a load balancer knows them.
    pub(crate) replicas: watch::Sender<Vec<String>>,
    keys: Mutex<proxy::Keys>,
    /// Each intent as the emulator had it after its last change. The emulator serves one request at
    /// a time, so on a slow machine reads would wait there until they time out.
    intents: Mutex<HashMap<String, Value>>,
    /// The lock also makes each change atomic.
    account: tokio::sync::Mutex<account::Account>,
}

impl World {
    pub(crate) async fn start() -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let replicas = watch::Sender::default();
        let world = Arc::new(Self {
            url: format!("http://{}", listener.local_addr().unwrap()),
            emulator: emulator::Emulator::start().await,
            faults: faults::Faults::default(),
            webhooks: webhooks::Webhooks::new(replicas.subscribe()),
            warehouse: warehouse::Warehouse::default(),
            sessions: sessions::Sessions::default(),
            replicas,
            keys: Mutex::default(),
            intents: Mutex::default(),
            account: tokio::sync::Mutex::default(),
        });
        let app = Router::new()
            .route("/shipments", post(warehouse::ship))
            .fallback(proxy::handle)
            .with_state(Arc::clone(&world));
        tokio::spawn(axum::serve(listener, app).into_future());
        world
    }
}
