//! Handlers with and without a workflow.

use std::{
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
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
    BoxError, Caller, IdempotencyRuntime, Settings, Subject, Tx, idempotent,
    store::Store,
    workflow::{CallSafety, Steps, Workflow},
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sqlx::{Executor as _, Postgres};
use tokio::{sync::Notify, time::sleep};
use tower::ServiceExt as _;

/// As many as the attempts that the worker runs at once by default.
pub(crate) const CLIENTS: usize = 8;
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(1);
const KEYS: CallSafety = CallSafety::KeyValidFor(Duration::from_hours(24));

#[idempotent(required)]
async fn no_steps() {}

#[idempotent(workflow)]
async fn pay(Path(calls): Path<u32>) -> Payment {
    Payment { calls }
}

#[idempotent(transaction)]
async fn start_payments(Path(count): Path<u32>, mut tx: Tx<Postgres>) {
    for _ in 0..count {
        tx.start(Payment { calls: 1 });
    }
}

#[idempotent(transaction, changes_role)]
async fn start_payments_as_tenant(Path(count): Path<u32>, mut tx: Tx<Postgres>) {
    tx.execute("SET LOCAL ROLE tenant").await.expect("a role");
    for _ in 0..count {
        tx.start(Payment { calls: 1 });
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Payment {
    pub(crate) calls: u32,
}

/// Waits for a payment, and then makes one call.
#[derive(Serialize, Deserialize)]
pub(crate) struct Checkout {
    pub(crate) order: usize,
}

/// Answers at once, so that only the library and the store are measured.
#[derive(Default)]
pub(crate) struct Provider {
    is_down: AtomicBool,
    pub(crate) is_paid: AtomicBool,
    pub(crate) answered_calls: AtomicUsize,
    pub(crate) checks: AtomicUsize,
    shipped_at: Mutex<Option<Instant>>,
    shipped: Notify,
}

impl Provider {
    async fn charge(&self, key: String) -> Result<String, &'static str> {
        if self.is_down.load(Ordering::Relaxed) {
            return Err("no answer");
        }
        self.answered_calls.fetch_add(1, Ordering::Relaxed);
        Ok(key)
    }

    fn check(&self) -> Option<bool> {
        let is_paid = self.is_paid.load(Ordering::SeqCst);
        self.checks.fetch_add(1, Ordering::SeqCst);
        is_paid.then_some(true)
    }

    fn ship(&self) {
        *self.shipped_at.lock() = Some(Instant::now());
        self.shipped.notify_one();
    }

    /// Waits for the call of a [`Checkout`], and returns when it began.
    pub(crate) async fn next_shipment(&self) -> Instant {
        self.shipped.notified().await;
        self.shipped_at.lock().take().expect("a shipment")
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

impl Workflow for Checkout {
    const NAME: &str = "checkout";
    type State = Arc<Provider>;
    type Response = ();

    async fn run(self, provider: &Arc<Provider>, steps: &mut Steps) -> Result<(), BoxError> {
        let check = async |_| Ok::<_, Infallible>(provider.check());
        steps
            .wait("payment", &self.order, Duration::from_hours(24), check)
            .await?;
        let ship = async |_| {
            provider.ship();
            Ok::<_, Infallible>(())
        };
        steps.call("ship", &self.order, KEYS, ship).await?;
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
        Self::of::<Payment>(store, 0)
    }

    /// A service whose only workflow is `W`.
    pub(crate) fn of<W>(store: impl Store, worker_concurrency: usize) -> Self
    where
        W: Workflow<State = Arc<Provider>>,
    {
        let provider = Arc::default();
        let settings = Settings::default()
            // A short stall of the machine must not cause probes and repeated commands.
            .store_timeout(Duration::from_secs(10))
            .workflows(|workflows| workflows.worker_concurrency(worker_concurrency));
        let runtime = IdempotencyRuntime::builder(Caller::subject())
            .settings(settings)
            .store(store)
            .workflow::<W>(Arc::clone(&provider))
            .build()
            .expect("the settings are valid");
        let app = Router::new()
            .route("/no-steps", post(no_steps))
            .route("/calls/{count}", post(pay))
            .route("/starts/{count}", post(start_payments))
            .route("/tenant-starts/{count}", post(start_payments_as_tenant))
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

    pub(crate) async fn start(&self, id: &str, workflow: impl Workflow) {
        let started = self.runtime.start(id, workflow).await;
        started.expect("a stored journal");
    }

    pub(crate) async fn wait_for_checks(&self, checks: usize) {
        while self.provider.checks.load(Ordering::SeqCst) < checks {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the provider has answered this many calls in all, and no journal is open.
    pub(crate) async fn wait_until_finished(&self, calls: usize) {
        // A count of the journals would slow down the store, so it is only the last check.
        let answered = || self.provider.answered_calls.load(Ordering::Relaxed);
        let operator = self.runtime.operator();
        while answered() < calls || operator.journal_stats().await.expect("counts").open > 0 {
            sleep(POLL_INTERVAL).await;
        }
        assert_eq!(answered(), calls);
    }

    /// Stops the worker, and waits for the last write of its attempts.
    pub(crate) async fn stop(self) {
        let drained = self.runtime.drain(Duration::from_secs(5)).await;
        drained.expect("no attempt is running");
    }
}
