//! The shop for tests of workflows: replicas that share a store and a [`Provider`].
//!
//! A test chooses the steps of the workflow with a [`Script`], and the faults with a [`Plan`].
//! `tests/README.md` has an example.
//!
//! [`Plan`]: crate::provider::Plan

#![expect(
    clippy::missing_errors_doc,
    clippy::missing_panics_doc,
    clippy::must_use_candidate,
    clippy::return_self_not_must_use,
    clippy::unwrap_used,
    missing_debug_implementations,
    reason = "only tests call these functions, and a test fails by panicking"
)]

pub mod waiting;
pub mod pending;
mod replica;
mod operator;
pub mod checkout;
pub mod script;

use std::{sync::Arc, time::Duration};

use axum::{
    Extension, Router,
    routing::{MethodRouter, post},
};
use idempotent_runtime::{
    Caller, RuntimeBuilder, Settings,
    store::Store,
    testing::{FaultyStore, LeasedStore},
    workflow::Workflow,
};
use parking_lot::Mutex;
use tokio::time::{advance, sleep};

use self::{
    checkout::{Checkout, CouponCheckout, TopUp},
    script::{BoxedScript, Script, boxed},
};
pub use self::{
    operator::{close, describe},
    replica::{CUSTOMER, ROUTE, Replica, from_user, payment, summary},
};
use crate::{
    provider::{Order, Provider},
    service::Service,
    stored_form::StoredForm,
};

/// The `worker_interval` of the shop.
pub const INTERVAL: Duration = Duration::from_millis(100);
/// The `max_backoff` of the shop.
pub const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// The workflows that a replica knows, and its handler for `/checkout`.
#[derive(Clone, Copy)]
pub enum ShopVersion {
    /// The default.
    Checkouts,
    /// `/checkout` starts a checkout, and the worker also runs top-ups.
    CheckoutsAndTopUps,
    /// The input of a checkout has one more field.
    Coupons,
    /// `/checkout` starts a top-up.
    OnlyTopUps,
    /// `/checkout` responds with a 402.
    NoWorkflows,
}

/// Starts replicas. Each `with_` method returns a changed copy with the same store and provider.
#[derive(Clone)]
pub struct Shop {
    /// Receives the calls of all replicas.
    pub provider: Provider,
    /// The total that a handler reads. At first it is 5.
    pub cart: Arc<Mutex<u32>>,
    script: BoxedScript,
    sets_reference: bool,
    version: ShopVersion,
    route: Option<MethodRouter>,
    caller: Caller,
    configure: Arc<dyn Fn(RuntimeBuilder) -> RuntimeBuilder + Send + Sync>,
    service: Service,
}

impl From<Service> for Shop {
    fn from(service: Service) -> Self {
        let shop = Self {
            provider: Provider::default(),
            cart: Arc::new(Mutex::new(5)),
            script: boxed(checkout::ship_or_refund),
            sets_reference: true,
            version: ShopVersion::Checkouts,
            route: None,
            caller: Caller::subject(),
            configure: Arc::new(|builder| builder),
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

/// Configuration.
impl Shop {
    /// A shop whose replicas all use this value as their store.
    pub fn on(store: impl Store) -> Self {
        Self::from(Service::on([store]))
    }

    /// A shop for a test with a paused clock.
    pub fn leased() -> Self {
        Self::on(LeasedStore::new())
    }

    /// Changes the settings of the runtimes.
    pub fn with_settings(&self, change: impl FnOnce(Settings) -> Settings) -> Self {
        let mut shop = self.clone();
        shop.service.settings = change(shop.service.settings);
        shop
    }

    /// Chooses whether the runtimes have an encryption key.
    pub fn with_form(&self, form: StoredForm) -> Self {
        let mut shop = self.clone();
        shop.service.form = form;
        shop
    }

    /// Lets operators decide a step two seconds after its last try, instead of 90 seconds.
    pub fn with_short_margin(&self) -> Self {
        self.with_settings(|settings| {
            settings.workflows(|workflows| {
                workflows
                    .call_timeout(Duration::from_secs(2))
                    .call_grace_period(Duration::from_millis(1))
            })
        })
    }

    /// Replaces the steps of all workflows. The default is [`checkout::ship_or_refund`].
    pub fn with_script(&self, script: impl Script) -> Self {
        let (shop, script) = (self.clone(), boxed(script));
        Self { script, ..shop }
    }

    /// By default, each attempt sets the number of its order as the reference of the journal.
    pub fn without_reference(&self) -> Self {
        let mut shop = self.clone();
        shop.sets_reference = false;
        shop
    }

    /// Chooses the workflows that the replicas know.
    pub fn with_version(&self, version: ShopVersion) -> Self {
        let shop = self.clone();
        Self { version, ..shop }
    }

    /// Replaces the handler. It can extract the shop or its provider as an `Extension`.
    pub fn with_route(&self, route: MethodRouter) -> Self {
        let (shop, route) = (self.clone(), Some(route));
        Self { route, ..shop }
    }

    /// The default is `Caller::subject`, which the methods that take an order need for its id.
    pub fn with_caller(&self, caller: Caller) -> Self {
        let shop = self.clone();
        Self { caller, ..shop }
    }

    /// Changes the builder of each runtime. This replaces an earlier change.
    pub fn with_builder(
        &self,
        configure: impl Fn(RuntimeBuilder) -> RuntimeBuilder + Send + Sync + 'static,
    ) -> Self {
        let mut shop = self.clone();
        shop.configure = Arc::new(configure);
        shop
    }

    /// Registers one more workflow, with [`with_builder`](Self::with_builder).
    pub fn with_workflow<W: Workflow<State = Provider>>(&self) -> Self {
        let provider = self.provider.clone();
        self.with_builder(move |builder| builder.workflow::<W>(provider.clone()))
    }
}

/// Replicas.
impl Shop {
    /// A replica whose worker is on.
    pub fn worker(&self) -> Replica {
        let store = self.service.next_store();
        let link = FaultyStore::from(Arc::clone(&store)).yielding();
        let store = if store.is_in_process() {
            store
        } else {
            Arc::new(link.clone())
        };
        let builder = self
            .service
            .form
            .builder(self.caller.clone())
            .settings(self.service.settings.clone())
            .store(store);
        let shop = self.clone();
        let (builder, route) = match self.version {
            ShopVersion::Checkouts => {
                (builder.workflow::<Checkout>(shop), post(checkout::checkout))
            }
            ShopVersion::CheckoutsAndTopUps => (
                builder
                    .workflow::<Checkout>(shop.clone())
                    .workflow::<TopUp>(shop),
                post(checkout::checkout),
            ),
            ShopVersion::Coupons => (
                builder.workflow::<CouponCheckout>(shop),
                post(checkout::coupon_checkout),
            ),
            ShopVersion::OnlyTopUps => (builder.workflow::<TopUp>(shop), post(checkout::top_up)),
            ShopVersion::NoWorkflows => (builder, post(checkout::decline)),
        };
        let runtime = (self.configure)(builder).build().unwrap();
        let route = self.route.clone().unwrap_or(route);
        let app = Router::new()
            .route("/checkout", route.clone())
            .route("/invoices/{id}", route)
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

    /// A replica for requests and operators. Its worker is off, so only retries continue a journal.
    pub fn front(&self) -> Replica {
        self.with_settings(|settings| {
            settings.workflows(|workflows| workflows.worker_concurrency(0))
        })
        .worker()
    }

    /// A [`front`](Self::front) that runs this script.
    pub fn replica_with(&self, script: impl Script) -> Replica {
        self.with_script(script).front()
    }

    /// A [`front`](Self::front) that runs the simplest script, [`checkout::charge_and_ship`].
    pub fn replica(&self) -> Replica {
        self.replica_with(checkout::charge_and_ship)
    }

    /// A new [`front`](Self::front) dies in this call or at this point of a payment.
    pub async fn crash_at(&self, operation: &str, order: &str) {
        self.front().crash_at(operation, order).await;
    }
}

/// Handlers.
impl Shop {
    /// Counts the run of a handler, and returns an order with the total of the cart.
    pub fn order(&self, number: String) -> Order {
        let _ = self.service.runs.add();
        let amount = *self.cart.lock();
        Order { number, amount }
    }

    /// How often [`order`](Self::order) was called.
    pub fn handler_runs(&self) -> usize {
        self.service.runs.count()
    }
}

/// Waits until a worker would have continued a journal that has failed once.
pub async fn let_workers_run() {
    sleep(MAX_BACKOFF + 5 * INTERVAL).await;
}

/// Moves a paused clock in one jump, and then lets the workers run.
pub async fn jump(time: Duration) {
    advance(time).await;
    let_workers_run().await;
}
