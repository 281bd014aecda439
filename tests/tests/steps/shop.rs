//! Replicas of a shop that share a store and a provider. A test chooses the steps of each replica.
//! The worker is off, so only retries continue a workflow.

use std::{sync::Arc, time::Duration};

use axum::{
    Extension, Router,
    extract::Request,
    http::StatusCode,
    routing::{MethodRouter, post},
};
use futures_util::future::BoxFuture;
use idempotent_runtime::{
    Caller, ErrorKind, IdempotencyRuntime, RuntimeBuilder, Settings, Subject, Workflow,
    lock::InProcessLock,
    operator::{Decision, JournalFilter, KeyState, OpenJournal, StepOutcome, WorkflowStatus},
    store::{LockedStore, RedisCache, Store},
    testing::{Fault, FaultyStore, Operation},
};
use idempotent_tests::{
    by_key::ByKey as _,
    http::{Reply, keyed, send},
    redis::RedisServer,
    service::Service,
    wait::eventually,
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use crate::{
    payment::{Payment, Release, Script, charge_and_ship, checkout},
    provider::{Plan, Provider},
};

pub(crate) const ROUTE: &str = "POST /pay";

#[derive(Clone)]
pub(crate) struct Shop {
    pub(crate) provider: Provider,
    /// A total that can change between attempts. At first it is 5.
    pub(crate) cart: Arc<Mutex<u32>>,
    service: Service,
    caller: Caller,
    configure: Arc<dyn Fn(RuntimeBuilder) -> RuntimeBuilder + Send + Sync>,
    route: MethodRouter,
}

impl From<Service> for Shop {
    fn from(mut service: Service) -> Self {
        // A retry waits until the lease of a dead replica is over, even on a busy machine.
        service.settings = service
            .settings
            .wait(Duration::from_secs(20))
            .workflows(|workflows| workflows.worker_concurrency(0));
        Self {
            provider: Provider::default(),
            cart: Arc::new(Mutex::new(5)),
            service,
            caller: Caller::shared(),
            configure: Arc::new(|builder| builder),
            route: post(checkout),
        }
    }
}

impl Shop {
    pub(crate) fn on(store: impl Store) -> Self {
        Self::from(Service::on([store]))
    }

    pub(crate) fn with_settings(mut self, change: impl FnOnce(Settings) -> Settings) -> Self {
        self.service.settings = change(self.service.settings);
        self
    }

    /// Lets operators decide a step two seconds after its last try, instead of 90 seconds.
    pub(crate) fn with_short_margin(self) -> Self {
        self.with_settings(|settings| {
            settings.workflows(|workflows| {
                workflows
                    .call_timeout(Duration::from_secs(2))
                    .call_grace_period(Duration::from_millis(1))
            })
        })
    }

    pub(crate) fn with_caller(mut self, caller: Caller) -> Self {
        self.caller = caller;
        self
    }

    pub(crate) fn with_builder(
        mut self,
        configure: impl Fn(RuntimeBuilder) -> RuntimeBuilder + Send + Sync + 'static,
    ) -> Self {
        self.configure = Arc::new(configure);
        self
    }

    /// Registers one more workflow, instead of any other change to the builder.
    pub(crate) fn with_workflow<W: Workflow<State = Provider>>(self) -> Self {
        let provider = self.provider.clone();
        self.with_builder(move |builder| builder.workflow::<W>(provider.clone()))
    }

    /// Replaces the function behind `/pay`. It can extract the shop or its provider as an
    /// `Extension`.
    pub(crate) fn with_route(mut self, route: MethodRouter) -> Self {
        self.route = route;
        self
    }

    /// A replica that runs [`charge_and_ship`].
    pub(crate) fn replica(&self) -> Replica {
        self.replica_with(charge_and_ship)
    }

    pub(crate) fn replica_with(&self, script: impl Script) -> Replica {
        self.start(Some(Release::new(self, script)))
    }

    /// A replica that does not know the workflow [`Payment`].
    pub(crate) fn replica_without_workflow(&self) -> Replica {
        self.start(None)
    }

    fn start(&self, release: Option<Release>) -> Replica {
        let store = self.service.next_store();
        let link = FaultyStore::from(Arc::clone(&store));
        let store = if store.is_in_process() {
            store
        } else {
            Arc::new(link.clone())
        };
        let mut builder = IdempotencyRuntime::builder(self.caller.clone())
            .settings(self.service.settings.clone())
            .store(store);
        if let Some(release) = release {
            builder = builder.workflow::<Payment>(release);
        }
        let runtime = (self.configure)(builder).build().unwrap();
        let app = Router::new()
            .route("/pay", self.route.clone())
            .route("/invoices/{id}", self.route.clone())
            .layer(Extension(self.clone()))
            .layer(Extension(self.provider.clone()))
            .layer(Extension(runtime.clone()));
        Replica {
            app,
            runtime,
            link,
            provider: self.provider.clone(),
        }
    }
}

#[derive(Clone)]
pub(crate) struct Replica {
    pub(crate) app: Router,
    pub(crate) runtime: IdempotencyRuntime,
    /// The connection to the store. A `MemoryStore` is used without one.
    pub(crate) link: FaultyStore<dyn Store>,
    provider: Provider,
}

/// The futures are boxed, so that their code is not compiled into every test.
impl Replica {
    /// Returns the [`summary`] of the response.
    pub(crate) fn send(&self, request: Request) -> BoxFuture<'static, String> {
        let app = self.app.clone();
        Box::pin(async move { summary(&send(&app, request).await) })
    }

    /// Pays 5 with the key `k`.
    pub(crate) fn pay(&self) -> BoxFuture<'static, String> {
        self.pay_with("k", 5)
    }

    pub(crate) fn pay_with(&self, key: &str, amount: u32) -> BoxFuture<'static, String> {
        self.send(keyed("/pay", key, amount.to_string()))
    }

    /// Sends a payment that fails at this step.
    pub(crate) async fn fail_at(&self, step: &str, plan: Plan) {
        self.provider.next(step, plan);
        assert_eq!(self.pay().await, "502 workflow-failed");
    }

    /// Starts a payment, and returns when its workflow waits at the gate.
    pub(crate) async fn pay_until_gate(&self) -> JoinHandle<String> {
        let payment = tokio::spawn(self.pay());
        self.provider.gate.wait_for_arrivals(1).await;
        payment
    }

    /// Like [`pay_until_gate`](Self::pay_until_gate), but the lease is never renewed.
    pub(crate) async fn freeze_at_gate(&self) -> JoinHandle<String> {
        self.link.always(Operation::Renew, Fault::Fail);
        self.pay_until_gate().await
    }

    /// The provider charges, and the store never hears from this replica again.
    pub(crate) async fn crash_during_charge(&self) {
        self.provider.next("charge", Plan::WaitAtGate);
        let payment = self.pay_until_gate().await;
        self.link.down(Fault::Hang);
        payment.abort();
    }

    pub(crate) fn state(&self) -> BoxFuture<'_, Option<KeyState>> {
        Box::pin(async { self.runtime.find_key(None, ROUTE, "k").await.unwrap() })
    }

    pub(crate) fn journals(&self) -> BoxFuture<'_, Vec<OpenJournal>> {
        Box::pin(async {
            self.runtime
                .operator()
                .journals(&JournalFilter::new())
                .await
                .unwrap()
                .journals
        })
    }

    /// The only open journal.
    pub(crate) async fn journal(&self) -> OpenJournal {
        let [journal] = self.journals().await.try_into().expect("one open journal");
        journal
    }

    /// The steps of the only open journal, such as `charge: 5, ship: in doubt`.
    pub(crate) async fn steps(&self) -> String {
        let steps = self.journal().await.steps.into_iter();
        let steps = steps.map(|step| match step.outcome {
            StepOutcome::Result(result) => format!("{}: {result}", step.name),
            StepOutcome::Skipped => format!("{}: skipped", step.name),
            _ => format!("{}: in doubt", step.name),
        });
        steps.collect::<Vec<_>>().join(", ")
    }

    /// The status of the only open workflow.
    pub(crate) async fn workflow(&self) -> WorkflowStatus {
        self.journal().await.workflow.unwrap()
    }

    /// Waits until the only open journal has a version.
    pub(crate) async fn decidable_journal(&self) -> OpenJournal {
        eventually("the journal has a version", async || {
            self.journals()
                .await
                .iter()
                .any(|journal| journal.version.is_some())
        })
        .await;
        self.journal().await
    }

    pub(crate) fn try_decide(
        &self,
        journal: &OpenJournal,
        decision: Decision,
    ) -> BoxFuture<'_, Result<(), ErrorKind>> {
        let decided =
            self.runtime
                .operator()
                .decide(journal.id, journal.version.unwrap(), decision);
        Box::pin(async { decided.await.map_err(|error| error.kind()) })
    }

    /// Decides the only open journal.
    pub(crate) async fn decide(&self, decision: Decision) {
        let journal = self.decidable_journal().await;
        self.try_decide(&journal, decision).await.unwrap();
    }
}

pub(crate) async fn store_without_journals(server: &RedisServer) -> impl Store + use<> {
    let cache = RedisCache::connect(&server.url(), "shop").await.unwrap();
    LockedStore::new(cache).lock(InProcessLock::new())
}

/// The decision to close a journal with a 410.
pub(crate) fn close() -> Decision {
    Decision::close(StatusCode::GONE, json!("cancelled"))
}

/// The status, followed by `replay`, `unfinished` or the name of a problem. The `retry` field of a
/// problem is shown unless it is `same-key`, so every test checks that clients may keep their key.
fn summary(reply: &Reply) -> String {
    let status = reply.status.as_u16();
    if let Some(problem) = reply.problem().strip_prefix("urn:idempotency:") {
        let body: Value = serde_json::from_slice(&reply.body).unwrap();
        match body["retry"].as_str().unwrap() {
            "same-key" => format!("{status} {problem}"),
            retry => format!("{status} {problem}, retry: {retry}"),
        }
    } else if reply.headers.contains_key("x-idempotent-unfinished") {
        format!("{status} unfinished")
    } else if reply.is_replay() {
        format!("{status} replay")
    } else {
        status.to_string()
    }
}

/// A payment of 5 with one more header.
pub(crate) fn with_header(key: &str, name: &'static str, value: &str) -> Request {
    let mut request = keyed("/pay", key, "5");
    request.headers_mut().insert(name, value.parse().unwrap());
    request
}

/// A payment of 5 for a runtime with `Caller::subject`.
pub(crate) fn from_user(user: &str, key: &str) -> Request {
    let mut request = keyed("/pay", key, "5");
    request.extensions_mut().insert(Subject::new(user));
    request
}
