//! Replicas of a shop that share a store and a provider.

use std::{sync::Arc, time::Duration};

use axum::{Extension, Router, extract::Request, routing::post};
use futures_util::future::BoxFuture;
use idempotent_runtime::{
    Caller, IdempotencyRuntime, Settings, Subject,
    operator::{
        ClosedJournal, Decision, JournalFilter, KeyState, OpenJournal, ParkReason, WorkflowStatus,
    },
    store::{StorageKey, Store},
    testing::{Fault, FaultyStore, LeasedStore, Operation},
};
use idempotent_tests::{
    http::{Reply, keyed, send},
    service::Service,
    wait::eventually,
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{
    task::JoinHandle,
    time::{advance, sleep},
};

use crate::{
    checkout::{self, Checkout, CouponCheckout, Order, Program, TopUp},
    provider::{Plan, Provider},
};

pub(crate) const CUSTOMER: &str = "ann";
pub(crate) const INTERVAL: Duration = Duration::from_millis(100);
pub(crate) const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// The workflows that a replica knows, and its handler for `/checkout`.
#[derive(Clone, Copy)]
pub(crate) enum Release {
    Checkouts,
    CheckoutsAndTopUps,
    /// The input of a checkout has one more field.
    Coupons,
    /// `/checkout` starts a top-up.
    OnlyTopUps,
    /// `/checkout` responds with a 402.
    NoWorkflows,
}

#[derive(Clone)]
pub(crate) struct Shop {
    pub(crate) provider: Provider,
    /// The total that a handler reads. At first it is 5.
    pub(crate) cart: Arc<Mutex<u32>>,
    pub(crate) program: Program,
    release: Release,
    service: Service,
}

impl From<Service> for Shop {
    fn from(service: Service) -> Self {
        let shop = Self {
            provider: Provider::default(),
            cart: Arc::new(Mutex::new(5)),
            program: checkout::ship_or_refund,
            release: Release::Checkouts,
            service,
        };
        shop.with_settings(|settings| {
            settings
                .workflows(|workflows| workflows.worker_interval(INTERVAL).max_backoff(MAX_BACKOFF))
                // One customer places all orders.
                .workflows(|workflows| workflows.max_open_journals_per_caller(10_000))
                // A retry waits for a running attempt, even on a busy machine.
                .wait(Duration::from_secs(20))
        })
    }
}

impl Shop {
    pub(crate) fn on(store: impl Store) -> Self {
        Self::from(Service::on([store]))
    }

    /// A shop for a test with a paused clock.
    pub(crate) fn leased() -> Self {
        Self::on(LeasedStore::new())
    }

    pub(crate) fn with_settings(&self, change: impl FnOnce(Settings) -> Settings) -> Self {
        let mut shop = self.clone();
        shop.service.settings = change(shop.service.settings);
        shop
    }

    /// Lets operators decide a step two seconds after its last try, instead of 90 seconds.
    pub(crate) fn with_short_margin(&self) -> Self {
        self.with_settings(|settings| {
            settings.workflows(|workflows| {
                workflows
                    .call_timeout(Duration::from_secs(2))
                    .call_grace_period(Duration::from_millis(1))
            })
        })
    }

    pub(crate) fn with_program(&self, program: Program) -> Self {
        let shop = self.clone();
        Self { program, ..shop }
    }

    pub(crate) fn with_release(&self, release: Release) -> Self {
        let shop = self.clone();
        Self { release, ..shop }
    }

    /// What each handler does.
    pub(crate) fn order(&self, number: String) -> Order {
        let _ = self.service.runs.add();
        let amount = *self.cart.lock();
        Order { number, amount }
    }

    pub(crate) fn handler_runs(&self) -> usize {
        self.service.runs.count()
    }

    /// A replica for requests and operators. Its worker is off.
    pub(crate) fn front(&self) -> Replica {
        self.with_settings(|settings| {
            settings.workflows(|workflows| workflows.worker_concurrency(0))
        })
        .worker()
    }

    /// A replica whose worker is on.
    pub(crate) fn worker(&self) -> Replica {
        let store = self.service.next_store();
        let link = FaultyStore::from(Arc::clone(&store)).yielding();
        let store = if store.is_in_process() {
            store
        } else {
            Arc::new(link.clone())
        };
        let builder = IdempotencyRuntime::builder(Caller::subject())
            .settings(self.service.settings.clone())
            .store(store);
        let shop = self.clone();
        let (builder, route) = match self.release {
            Release::Checkouts => (builder.workflow::<Checkout>(shop), post(checkout::checkout)),
            Release::CheckoutsAndTopUps => (
                builder
                    .workflow::<Checkout>(shop.clone())
                    .workflow::<TopUp>(shop),
                post(checkout::checkout),
            ),
            Release::Coupons => (
                builder.workflow::<CouponCheckout>(shop),
                post(checkout::coupon_checkout),
            ),
            Release::OnlyTopUps => (builder.workflow::<TopUp>(shop), post(checkout::top_up)),
            Release::NoWorkflows => (builder, post(checkout::decline)),
        };
        let runtime = builder.build().unwrap();
        let app = Router::new()
            .route("/checkout", route)
            .layer(Extension(self.clone()))
            .layer(Extension(runtime.clone()));
        Replica {
            app,
            runtime,
            link,
            provider: self.provider.clone(),
        }
    }

    /// A replica dies in this call or at this point of a payment. A call has taken effect by then.
    pub(crate) async fn crash_at(&self, operation: &str, order: &str) {
        let replica = self.front();
        let payment = replica.pay_until(operation, order, Plan::Hang).await;
        replica.kill();
        payment.abort();
    }
}

#[must_use = "the worker ends with its replica"]
pub(crate) struct Replica {
    pub(crate) app: Router,
    pub(crate) runtime: IdempotencyRuntime,
    /// The connection to the store. A `MemoryStore` is used without one.
    pub(crate) link: FaultyStore<dyn Store>,
    provider: Provider,
}

/// The futures are boxed, so that their code is not compiled into every test.
impl Replica {
    /// Returns the [`summary`] of the response. The number of the order is also the key.
    pub(crate) fn pay(&self, order: &str) -> BoxFuture<'static, String> {
        self.pay_as(CUSTOMER, order)
    }

    pub(crate) fn pay_as(&self, customer: &str, order: &str) -> BoxFuture<'static, String> {
        let mut request = payment(order);
        request.extensions_mut().insert(Subject::new(customer));
        let app = self.app.clone();
        Box::pin(async move { summary(&send(&app, request).await) })
    }

    /// Sends a payment that fails at this step. Returns its id.
    pub(crate) async fn fail_at(&self, step: &str, order: &str, plan: Plan) -> StorageKey {
        self.provider.next(&format!("{step} {order}"), plan);
        assert_eq!(self.pay(order).await, "502 workflow-failed");
        self.id(order).await
    }

    /// Leaves payments that are charged, not shipped, and not in doubt. Returns their numbers.
    pub(crate) async fn abandon(&self, prefix: &str, count: usize) -> Vec<String> {
        let orders: Vec<_> = (0..count).map(|n| format!("{prefix}{n}")).collect();
        for order in &orders {
            self.fail_at("ship", order, Plan::RefuseConnection).await;
        }
        orders
    }

    /// Starts a payment, and returns when it has reached this call or point.
    pub(crate) async fn pay_until(
        &self,
        operation: &str,
        order: &str,
        plan: Plan,
    ) -> JoinHandle<String> {
        let selector = format!("{operation} {order}");
        let calls = self.provider.calls(&selector);
        self.provider.next(&selector, plan);
        let payment = tokio::spawn(self.pay(order));
        self.provider.wait_for_calls(&selector, calls + 1).await;
        payment
    }

    /// The store never hears from this replica again.
    pub(crate) fn kill(&self) {
        self.link.down(Fault::Hang);
    }

    /// The number of commands that could have changed a journal.
    pub(crate) fn journal_writes(&self) -> usize {
        let operations = [Operation::Journal, Operation::Renew, Operation::Complete];
        operations.map(|kind| self.link.seen(kind)).iter().sum()
    }

    pub(crate) fn id<'a>(&'a self, order: &'a str) -> BoxFuture<'a, StorageKey> {
        Box::pin(async move {
            let customer = Subject::new(CUSTOMER);
            let id = self
                .runtime
                .operator()
                .id_of(Some(&customer), "POST /checkout", order);
            id.await.unwrap().expect("an entry for the order")
        })
    }

    pub(crate) fn journal<'a>(&'a self, order: &'a str) -> BoxFuture<'a, OpenJournal> {
        Box::pin(async move {
            let journal = self.runtime.operator().journal(self.id(order).await).await;
            journal.unwrap().expect("an open journal")
        })
    }

    pub(crate) async fn closed_journal(&self, id: StorageKey) -> Option<ClosedJournal> {
        self.runtime.operator().closed_journal(id).await.unwrap()
    }

    pub(crate) async fn status(&self, order: &str) -> WorkflowStatus {
        self.journal(order).await.workflow.expect("a workflow")
    }

    /// The references of the matching open journals, sorted.
    pub(crate) async fn references(&self, filter: JournalFilter) -> String {
        let journals = self
            .runtime
            .operator()
            .journals(&filter)
            .await
            .unwrap()
            .journals;
        let references = journals.into_iter().map(|open| open.label.reference);
        let mut references: Vec<_> = references.map(Option::unwrap).collect();
        references.sort();
        references.join(" ")
    }

    /// Waits until the order has a final response, and returns its status. Sends no request.
    pub(crate) async fn finished(&self, order: &str) -> u16 {
        self.finished_id(self.id(order).await).await
    }

    pub(crate) async fn finished_id(&self, id: StorageKey) -> u16 {
        let status = async || match self.runtime.operator().find(id).await.unwrap() {
            Some(KeyState::Finished { status, .. }) => Some(status.as_u16()),
            _ => None,
        };
        let what = format!("the order {id} has finished");
        eventually(&what, async || status().await.is_some()).await;
        status().await.unwrap()
    }

    /// Waits until the order is parked.
    pub(crate) async fn parked(&self, order: &str) -> ParkReason {
        let reason = async || self.status(order).await.parked;
        let what = format!("the order {order} is parked");
        eventually(&what, async || reason().await.is_some()).await;
        reason().await.unwrap()
    }

    /// Waits until the last error of the order contains this text, and returns all of it.
    pub(crate) async fn failed_with(&self, order: &str, part: &str) -> String {
        let error = async || self.status(order).await.last_error.unwrap_or_default();
        let what = format!("the last error of {order} contains `{part}`");
        eventually(&what, async || error().await.contains(part)).await;
        error().await
    }

    /// Waits until the journal has a version.
    pub(crate) async fn decidable(&self, order: &str) -> OpenJournal {
        let has_version = async || self.journal(order).await.version.is_some();
        eventually("the journal has a version", has_version).await;
        self.journal(order).await
    }

    pub(crate) async fn decide(&self, order: &str, decision: Decision) {
        let journal = self.decidable(order).await;
        let version = journal.version.unwrap();
        let decided = self
            .runtime
            .operator()
            .decide(journal.id, version, decision);
        decided.await.unwrap();
    }
}

/// A request without a caller.
pub(crate) fn payment(order: &str) -> Request {
    keyed("/checkout", order, json!(order).to_string())
}

/// The status, followed by `replay` or the name of a problem.
pub(crate) fn summary(reply: &Reply) -> String {
    let status = reply.status.as_u16();
    if let Some(problem) = reply.problem().strip_prefix("urn:idempotency:") {
        let body: Value = serde_json::from_slice(&reply.body).unwrap();
        assert_eq!(body["retry"], "same-key", "{body}");
        format!("{status} {problem}")
    } else if reply.is_replay() {
        format!("{status} replay")
    } else {
        status.to_string()
    }
}

/// Waits until a worker would have continued a journal that has failed once.
pub(crate) async fn let_workers_run() {
    sleep(MAX_BACKOFF + 5 * INTERVAL).await;
}

/// Moves a paused clock in one jump, and then lets the workers run.
pub(crate) async fn jump(time: Duration) {
    advance(time).await;
    let_workers_run().await;
}
