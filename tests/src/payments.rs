//! A service whose workflow only makes calls, for tests of what a store does with its journals.

use std::time::Duration;

use axum::{BoxError, Extension, Router, extract::Path, routing::post};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, Settings, Subject, idempotent,
    operator::{JournalFilter, KeyState},
    store::{StorageKey, Store},
    workflow::{CallSafety, Steps, Workflow},
};
use serde::{Deserialize, Serialize};

use crate::{
    http::{Reply, keyed, send},
    provider::{Plan, Provider},
    store::HOUR,
    wait::eventually,
};

/// The name of the workflow.
pub const WORKFLOW: &str = "payment";

#[derive(Serialize, Deserialize)]
struct Payment {
    calls: usize,
}

impl Workflow for Payment {
    const NAME: &str = WORKFLOW;
    type State = Provider;
    type Response = ();

    async fn run(self, provider: &Provider, steps: &mut Steps) -> Result<(), BoxError> {
        for number in 0..self.calls {
            let (name, charge) = (format!("charge-{number}"), |key| provider.charge(Some(key)));
            steps
                .call(&name, &(), CallSafety::KeyValidFor(HOUR), charge)
                .await?;
        }
        Ok(())
    }
}

#[idempotent(workflow, subject = String::from("alice"))]
async fn pay(Path(calls): Path<usize>) -> Payment {
    Payment { calls }
}

#[idempotent(on_store_failure = "closed")]
async fn plain() {}

/// One replica. `/{calls}` runs a workflow with this number of calls, and `/plain` has none.
#[expect(missing_debug_implementations, reason = "the provider has no `Debug`")]
pub struct Payments {
    /// The runtime of the replica.
    pub runtime: IdempotencyRuntime,
    app: Router,
    provider: Provider,
}

#[expect(clippy::missing_panics_doc, reason = "only tests call this function")]
impl Payments {
    /// A replica without a worker, so that only a retry continues a payment.
    pub fn on(store: impl Store) -> Self {
        Self::with(
            store,
            settings().workflows(|workflows| workflows.worker_concurrency(0)),
        )
    }

    /// A replica whose worker looks for due journals every 50 ms.
    pub fn with_worker(store: impl Store) -> Self {
        Self::with(store, settings())
    }

    fn with(store: impl Store, settings: Settings) -> Self {
        let provider = Provider::default();
        // A busy machine is no outage.
        let timeout = store.timeout().max(Duration::from_secs(5));
        let runtime = IdempotencyRuntime::builder(Caller::shared())
            .settings(settings.store_timeout(timeout))
            .store(store)
            .workflow::<Payment>(provider.clone())
            .build()
            .expect("the store has journals");
        let app = Router::new()
            .route("/{calls}", post(pay))
            .route("/plain", post(plain))
            .layer(Extension(runtime.clone()));
        Self {
            runtime,
            app,
            provider,
        }
    }

    /// How many calls this replica has made.
    #[must_use]
    pub fn calls(&self) -> usize {
        self.provider.calls("charge")
    }

    /// Sends a payment with one call.
    pub async fn pay(&self, key: &str) -> Reply {
        self.send("/1", key).await
    }

    /// Sends a request with an empty body.
    pub async fn send(&self, path: &str, key: &str) -> Reply {
        send(&self.app, keyed(path, key, "")).await
    }

    /// Sends a payment whose call fails, and returns the id of its journal. This stops the worker
    /// of this replica.
    pub async fn leave_open(&self, key: &str) -> StorageKey {
        self.provider.always("charge", Plan::ServerError);
        assert_eq!(self.pay(key).await.status, 502);
        self.provider.always("charge", Plan::Succeed);
        self.drain().await;
        let alice = Subject::new("alice");
        let id = self
            .runtime
            .operator()
            .id_of(Some(&alice), "POST /{calls}", key)
            .await;
        id.expect("the store works").expect("the journal is open")
    }

    /// Waits until the store has all writes, and stops the worker.
    pub async fn drain(&self) {
        let drained = self.runtime.drain(Duration::from_mins(1)).await;
        drained.expect("the store accepts the writes");
    }

    /// Waits until the payment with this id has its response.
    pub async fn wait_until_finished(&self, id: StorageKey) {
        eventually("the worker finishes the payment", async || {
            let state = self.runtime.operator().find(id).await;
            matches!(state, Ok(Some(KeyState::Finished { .. })))
        })
        .await;
    }

    /// The ids of the open journals.
    pub async fn listed(&self) -> Vec<StorageKey> {
        let page = self
            .runtime
            .operator()
            .journals(&JournalFilter::new())
            .await;
        let journals = page.expect("the store works").journals;
        journals.iter().map(|journal| journal.id).collect()
    }

    /// Checks what requests cost. `round_trips` returns the number of round trips so far.
    pub async fn assert_round_trips(&self, round_trips: impl Fn() -> usize) {
        let cost = async |path: &str, key: &str| {
            let before = round_trips();
            let reply = self.send(path, &format!("{key}{path}")).await;
            assert_eq!(reply.status, 200, "{path}");
            self.drain().await;
            round_trips() - before
        };
        for (path, expected) in [("/plain", 2), ("/0", 2), ("/1", 4), ("/2", 6), ("/3", 8)] {
            // Loading a script, preparing a statement and the background tasks add round trips
            // to some requests. So the cheapest request counts.
            let (mut first, mut replay) = (usize::MAX, usize::MAX);
            for key in ["a", "b", "c", "d"] {
                first = first.min(cost(path, key).await);
                replay = replay.min(cost(path, key).await);
            }
            assert_eq!((first, replay), (expected, 1), "{path}");
        }
    }
}

/// Settings with a worker that finds a failed payment soon.
#[must_use]
pub fn settings() -> Settings {
    Settings::default().workflows(|workflows| {
        workflows
            .worker_interval(Duration::from_millis(50))
            .max_backoff(Duration::from_millis(50))
            .max_open_journals_per_caller(10_000)
    })
}
