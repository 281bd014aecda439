//! Handlers with and without a workflow.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use axum::{
    Extension, Router,
    body::Body,
    extract::{Path, Request},
    response::Response,
    routing::post,
};
use futures_util::{StreamExt as _, stream};
use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, KeyLifetime, Settings, Steps, Subject, Workflow,
    idempotent, store::Store,
};
use serde::{Deserialize, Serialize};
use tower::ServiceExt as _;

/// As many as the attempts that the worker runs at once by default.
pub(crate) const CLIENTS: usize = 8;
const KEYS: KeyLifetime = KeyLifetime::AtLeast(Duration::from_hours(24));

#[idempotent(required)]
async fn no_steps() {}

#[idempotent(workflow)]
async fn pay(Path(calls): Path<u32>) -> Payment {
    Payment { calls }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Payment {
    calls: u32,
}

/// Answers at once, so that only the library and the store are measured.
#[derive(Default)]
pub(crate) struct Provider {
    is_down: AtomicBool,
    pub(crate) answered_calls: AtomicUsize,
}

impl Provider {
    async fn charge(&self, key: String) -> Result<String, &'static str> {
        if self.is_down.load(Ordering::Relaxed) {
            return Err("no answer");
        }
        self.answered_calls.fetch_add(1, Ordering::Relaxed);
        Ok(key)
    }
}

impl Workflow for Payment {
    const NAME: &str = "payment";
    type State = Arc<Provider>;
    type Response = ();

    async fn run(self, provider: &Arc<Provider>, steps: &mut Steps) -> Result<(), BoxError> {
        for number in 0..self.calls {
            let charge = steps.call("charge", &number, KEYS, |key| provider.charge(key));
            charge.await?;
        }
        Ok(())
    }
}

pub(crate) struct Service {
    app: Router,
    pub(crate) runtime: IdempotencyRuntime,
    pub(crate) provider: Arc<Provider>,
}

impl Service {
    /// A service without a worker. Its open journals stay open, and only requests use the store.
    pub(crate) fn new(store: impl Store) -> Self {
        Self::with(
            store,
            Settings::default().workflows(|workflows| workflows.worker_concurrency(0)),
        )
    }

    pub(crate) fn with(store: impl Store, settings: Settings) -> Self {
        let provider = Arc::default();
        let runtime = IdempotencyRuntime::builder(Caller::subject())
            // A short stall of the machine must not cause probes and repeated commands.
            .settings(settings.store_timeout(Duration::from_secs(10)))
            .store(store)
            .workflow::<Payment>(Arc::clone(&provider))
            .build()
            .expect("the settings are valid");
        let app = Router::new()
            .route("/no-steps", post(no_steps))
            .route("/calls/{count}", post(pay))
            .layer(Extension(runtime.clone()));
        Self {
            app,
            runtime,
            provider,
        }
    }

    pub(crate) async fn send(&self, path: &str, customer: usize) -> Response {
        let request = Request::post(path)
            .header("idempotency-key", format!("\"{path}\""))
            .extension(Subject::new(format!("customer-{customer}")))
            .body(Body::empty())
            .expect("a valid request");
        let Ok(response) = self.app.clone().oneshot(request).await;
        response
    }

    /// Sends a payment with two calls for each customer.
    pub(crate) async fn pay(&self, customers: usize, expected_status: u16) {
        stream::iter(0..customers)
            .for_each_concurrent(CLIENTS, async |customer| {
                let response = self.send("/calls/2", customer).await;
                assert_eq!(response.status(), expected_status);
            })
            .await;
    }

    /// Leaves an open journal for each customer, with the first call in doubt.
    pub(crate) async fn open_journals(&self, customers: usize) {
        self.provider.is_down.store(true, Ordering::Relaxed);
        self.pay(customers, 502).await;
        self.provider.is_down.store(false, Ordering::Relaxed);
    }
}
