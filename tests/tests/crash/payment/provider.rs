//! A provider that honours idempotency keys. It runs in the test process, so it survives the kill.

use std::{collections::HashSet, io, sync::Arc};

use axum::{Json, Router, extract::State, routing::post};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{net::TcpListener, task::JoinSet};

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Call {
    pub(super) step: String,
    pub(super) key: String,
}

type Calls = Arc<Mutex<Vec<Call>>>;

pub(super) struct Provider {
    pub(super) url: String,
    calls: Calls,
    /// The server stops when this is dropped.
    _server: JoinSet<io::Result<()>>,
}

impl Provider {
    pub(super) async fn start() -> Self {
        let calls = Calls::default();
        let app = Router::new()
            .route("/", post(receive))
            .with_state(Arc::clone(&calls));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let mut server = JoinSet::new();
        server.spawn(axum::serve(listener, app).into_future());
        Self {
            url,
            calls,
            _server: server,
        }
    }

    pub(super) fn calls(&self) -> Vec<Call> {
        self.calls.lock().clone()
    }

    /// The steps that have taken effect: the first call with each key.
    pub(super) fn effects(&self) -> Vec<String> {
        let mut keys = HashSet::new();
        let calls = self.calls().into_iter();
        calls
            .filter_map(|call| keys.insert(call.key).then_some(call.step))
            .collect()
    }
}

async fn receive(State(calls): State<Calls>, Json(call): Json<Call>) {
    calls.lock().push(call);
}
