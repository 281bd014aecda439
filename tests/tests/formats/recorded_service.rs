//! The service whose requests have left the fixtures.

use std::{mem, sync::Arc, time::Duration};

use axum::{BoxError, Extension, Router, extract::State, http::StatusCode, routing::post};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, RuntimeBuilder, Settings, Tx, idempotent,
    store::{Entry, Store},
    workflow::{CallSafety, Steps, Workflow},
};
use idempotent_tests::{
    http::{Reply, keyed, send},
    payments,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sqlx::Sqlite;
use tokio::time::sleep;

use crate::fixture::Request;

/// A fixture never gets too old for this time.
pub(crate) const DECADES: Duration = Duration::from_hours(70 * 365 * 24);
/// The response to a payment, with the results of all its steps.
pub(crate) const RECEIPT: &str = "rate 2, order 7, charge-1, coupon None, ship-1";

#[derive(Clone)]
struct World {
    store: Arc<dyn Store>,
    effects: Arc<Mutex<Vec<String>>>,
    /// The entry of each request, as it was during the last effect.
    seen: Arc<Mutex<Vec<Option<Entry>>>>,
}

impl World {
    async fn add_effect(&self, effect: String) {
        self.effects.lock().push(effect);
        let mut seen = Vec::new();
        for request in Request::all() {
            seen.push(self.store.get(&request.key()).await.ok().flatten());
        }
        *self.seen.lock() = seen;
    }

    async fn call(&self, step: &str, key: String) -> Result<String, BoxError> {
        self.add_effect(format!("{step} {key}")).await;
        // The clock of the store passes the `skip_after` of the coupon.
        sleep(Duration::from_millis(5)).await;
        Ok(format!("{step}-1"))
    }
}

#[derive(Serialize, Deserialize)]
struct Payment {
    item: String,
    amount: u64,
}

impl Workflow for Payment {
    const NAME: &str = "payment";
    type State = World;
    type Response = String;

    async fn run(self, world: &World, steps: &mut Steps) -> Result<String, BoxError> {
        let safety = CallSafety::KeyValidFor(DECADES);
        steps.set_reference("order-7");
        let read_rate = async || {
            world.effects.lock().push("rate".to_owned());
            Ok::<_, BoxError>(2)
        };
        let rate: u64 = steps.value("rate", &(), read_rate).await?;
        let effects = Arc::clone(&world.effects);
        let insert = async move |_: &mut Tx<Sqlite>| {
            effects.lock().push("order".to_owned());
            Ok::<_, BoxError>(7)
        };
        let order: u64 = steps.transaction("order", &self.item, insert).await?;
        let charge = steps
            .call("charge", &self, safety, |key| world.call("charge", key))
            .await?;
        let coupon = steps.call("coupon", &(), safety, |key| world.call("coupon", key));
        let coupon = coupon.skip_after(Duration::ZERO).await?.ok();
        let ship = steps
            .call("ship", &self.item, safety, |key| world.call("ship", key))
            .await?;
        Ok(format!(
            "rate {rate}, order {order}, {charge}, coupon {coupon:?}, {ship}"
        ))
    }
}

#[idempotent(workflow, subject = String::from("alice"))]
async fn pay(item: String) -> Payment {
    Payment { item, amount: 500 }
}

#[idempotent(on_store_failure = "closed")]
async fn order(State(world): State<World>, _item: String) -> (StatusCode, &'static str) {
    world.add_effect("order".to_owned()).await;
    (StatusCode::CREATED, "order 7")
}

pub(crate) struct RecordedService {
    pub(crate) runtime: IdempotencyRuntime,
    app: Router,
    world: World,
}

impl RecordedService {
    pub(crate) fn on(store: Arc<dyn Store>) -> Self {
        Self::from_builder(IdempotencyRuntime::builder(Caller::shared()), store)
    }

    pub(crate) fn from_builder(builder: RuntimeBuilder, store: Arc<dyn Store>) -> Self {
        let settings = payments::settings().workflows(|workflows| workflows.worker_concurrency(0));
        Self::with(builder, store, settings)
    }

    pub(crate) fn with_worker(store: Arc<dyn Store>) -> Self {
        let builder = IdempotencyRuntime::builder(Caller::shared());
        Self::with(builder, store, payments::settings())
    }

    fn with(builder: RuntimeBuilder, store: Arc<dyn Store>, settings: Settings) -> Self {
        let world = World {
            store: Arc::clone(&store),
            effects: Arc::default(),
            seen: Arc::default(),
        };
        let has_journals = store.journals().is_some();
        let mut builder = builder.settings(settings).store(store);
        if has_journals {
            builder = builder.workflow::<Payment>(world.clone());
        }
        let runtime = builder.build().unwrap();
        let app = Router::new()
            .route("/orders", post(order))
            .route("/payments", post(pay))
            .with_state(world.clone())
            .layer(Extension(runtime.clone()));
        Self {
            runtime,
            app,
            world,
        }
    }

    pub(crate) async fn send(&self, path: &str, key: &str) -> Reply {
        send(&self.app, keyed(path, key, "tea")).await
    }

    /// Returns the effects since the last call.
    pub(crate) fn take_effects(&self) -> Vec<String> {
        mem::take(&mut self.world.effects.lock())
    }

    /// The entry of this request during the last effect.
    pub(crate) fn seen(&self, name: &str) -> Entry {
        let position = Request::all()
            .iter()
            .position(|request| request.name == name);
        self.world.seen.lock()[position.unwrap()].clone().unwrap()
    }

    pub(crate) async fn entry(&self, request: &Request) -> Entry {
        self.world.store.get(&request.key()).await.unwrap().unwrap()
    }
}
