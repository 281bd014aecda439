//! Replicas of a shop that share a store and a provider. A test chooses the steps of each replica.

use std::{convert::Infallible, io, sync::Arc, time::Duration};

use axum::{
    Extension, Json, Router,
    extract::Request,
    http::StatusCode,
    routing::{MethodRouter, post},
};
use futures_util::future::BoxFuture;
use idempotent_runtime::{
    Caller, ErrorKind, IdempotencyRuntime, RuntimeBuilder, Settings, StepError, Steps, Subject,
    idempotent,
    lock::InProcessLock,
    operator::{Decision, JournalFilter, KeyState, OpenJournal},
    steps::Call,
    store::{LockedStore, RedisCache, Store},
    testing::{Fault, FaultyStore, Operation},
};
use idempotent_tests::{
    http::{Reply, keyed, send},
    redis::RedisServer,
    service::Service,
    wait::eventually,
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use crate::provider::{Answer, Plan, Provider, is_refused};

pub(crate) const ROUTE: &str = "POST /pay";

/// The status of the response, or the error of a step.
pub(crate) type Outcome = Result<u16, StepError>;

/// One run of a handler.
pub(crate) struct Attempt {
    pub(crate) steps: Steps,
    pub(crate) shop: Shop,
    /// The body of the request, unless the handler changes it.
    pub(crate) amount: u32,
}

impl Attempt {
    /// A step that sends the amount to the provider.
    pub(crate) fn call(&mut self, name: &'static str) -> Call<'_, Answer, io::Error> {
        let (provider, amount) = (&self.shop.provider, self.amount);
        self.steps
            .call(name, &amount, move |key| provider.send(name, key, amount))
    }

    /// A step that replaces the amount with the total of the cart.
    pub(crate) async fn read_cart(&mut self) -> Result<(), StepError> {
        let total = *self.shop.cart.lock();
        self.amount = self
            .steps
            .value("cart", &(), async || Ok::<_, Infallible>(total))
            .await?;
        Ok(())
    }
}

/// The handler of most tests.
pub(crate) async fn charge_and_ship(mut attempt: Attempt) -> Outcome {
    if attempt.call("charge").await?.is_none() {
        return Ok(402);
    }
    attempt.call("ship").await?;
    Ok(201)
}

/// If the shipment is rejected, the journal stays open without a step in doubt.
pub(crate) async fn ship_if_reachable(mut attempt: Attempt) -> Outcome {
    attempt.call("charge").await?;
    attempt.call("ship").no_effect_if(is_refused).await?;
    Ok(201)
}

pub(crate) async fn pay_for_cart(mut attempt: Attempt) -> Outcome {
    attempt.read_cart().await?;
    attempt.call("charge").no_effect_if(is_refused).await?;
    attempt.call("ship").await?;
    Ok(201)
}

pub(crate) async fn charge_then_404(mut attempt: Attempt) -> Outcome {
    attempt.call("charge").await?;
    Ok(404)
}

type Handler = Arc<dyn Fn(Attempt) -> BoxFuture<'static, Outcome> + Send + Sync>;

/// Runs the handler that a test has chosen. It has no attribute, so it needs a layer.
pub(crate) async fn unguarded(
    Extension((shop, handler)): Extension<(Shop, Handler)>,
    steps: Steps,
    Json(amount): Json<u32>,
) -> Result<StatusCode, StepError> {
    let status = handler(Attempt {
        steps,
        shop,
        amount,
    })
    .await?;
    Ok(StatusCode::from_u16(status).unwrap())
}

#[idempotent]
async fn guarded(
    state: Extension<(Shop, Handler)>,
    steps: Steps,
    amount: Json<u32>,
) -> Result<StatusCode, StepError> {
    unguarded(state, steps, amount).await
}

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
        service.settings = service.settings.wait(Duration::from_secs(20));
        Self {
            provider: Provider::default(),
            cart: Arc::new(Mutex::new(5)),
            service,
            caller: Caller::shared(),
            configure: Arc::new(|builder| builder),
            route: post(guarded),
        }
    }
}

impl Shop {
    pub(crate) fn on(store: impl Store) -> Self {
        // A busy machine is no outage.
        Self::from(Service::on([store]))
            .with_settings(|settings| settings.store_timeout(Duration::from_secs(1)))
    }

    pub(crate) async fn without_journals(server: &RedisServer) -> Self {
        let cache = RedisCache::connect(&server.url(), "shop").await.unwrap();
        Self::on(LockedStore::new(cache).lock(InProcessLock::new()))
    }

    pub(crate) fn with_settings(mut self, change: impl FnOnce(Settings) -> Settings) -> Self {
        self.service.settings = change(self.service.settings);
        self
    }

    /// Lets operators decide a step two seconds after its last try, instead of 90 seconds.
    pub(crate) fn with_short_margin(self) -> Self {
        self.with_settings(|settings| {
            settings
                .call_timeout(Duration::from_secs(2))
                .call_grace_period(Duration::from_millis(1))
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

    /// Replaces the function behind `/pay`. It can extract an `Extension<Provider>`.
    pub(crate) fn with_route(mut self, route: MethodRouter) -> Self {
        self.route = route;
        self
    }

    /// A replica that runs [`charge_and_ship`].
    pub(crate) fn replica(&self) -> Replica {
        self.replica_with(charge_and_ship)
    }

    pub(crate) fn replica_with<F>(&self, handler: fn(Attempt) -> F) -> Replica
    where
        F: Future<Output = Outcome> + Send + 'static,
    {
        self.start(Arc::new(move |attempt| Box::pin(handler(attempt))))
    }

    fn start(&self, handler: Handler) -> Replica {
        let store = self.service.next_store();
        let link = FaultyStore::from(Arc::clone(&store));
        let store = if store.is_in_process() {
            store
        } else {
            Arc::new(link.clone())
        };
        let builder = IdempotencyRuntime::builder(self.caller.clone())
            .settings(self.service.settings.clone())
            .store(store);
        let runtime = (self.configure)(builder).build().unwrap();
        let app = Router::new()
            .route("/pay", self.route.clone())
            .route("/invoices/{id}", self.route.clone())
            .layer(Extension((self.clone(), handler)))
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
        assert_eq!(self.pay().await, "502 step-failed");
    }

    /// Starts a payment, and returns when its handler waits at the gate.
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
        Box::pin(async { self.runtime.find(None, ROUTE, "k").await.unwrap() })
    }

    pub(crate) fn journals(&self) -> BoxFuture<'_, Vec<OpenJournal>> {
        Box::pin(async {
            self.runtime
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
        let steps = steps.map(|step| match step.result {
            Some(result) => format!("{}: {result}", step.name),
            None => format!("{}: in doubt", step.name),
        });
        steps.collect::<Vec<_>>().join(", ")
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
        let decided = self
            .runtime
            .decide(journal.id, journal.version.unwrap(), decision);
        Box::pin(async { decided.await.map_err(|error| error.kind()) })
    }

    /// Decides the only open journal.
    pub(crate) async fn decide(&self, decision: Decision) {
        let journal = self.decidable_journal().await;
        self.try_decide(&journal, decision).await.unwrap();
    }
}

/// The decision to close a journal with a 410.
pub(crate) fn cancel() -> Decision {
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
