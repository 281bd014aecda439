//! Workflows whose key comes from the arguments, or whose caller is a guest.

use std::{sync::Arc, time::Duration};

use axum::{
    Extension, Json, Router,
    extract::{Query, State},
    http::StatusCode,
    routing::{get, post as on_post},
};
use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, Settings, Verdict, idempotent,
    operator::KeyState,
    testing::LeasedStore,
    workflow::{CallSafety, Steps, Workflow},
};
use idempotent_tests::{
    by_key::ByKey as _,
    http::{Reply, Runs, keyed, post, send},
    wait::eventually,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tower::ServiceExt as _;

const KEYS: CallSafety = CallSafety::KeyValidFor(Duration::from_hours(24));
const GUEST_KEY: &str = "9b1deb4d-3b7d-4bad-9bdd-2b0d7b3dcb6d";

#[derive(Deserialize)]
struct Event {
    id: String,
    order: u32,
}

#[idempotent(workflow, key = event.id, compare = event.order, subject = "provider")]
async fn webhook(State(runs): State<Runs>, Json(event): Json<Event>) -> Result<Ship, StatusCode> {
    let _ = runs.add();
    match event.order {
        0 => Err(StatusCode::SERVICE_UNAVAILABLE),
        order => Ok(Ship { order }),
    }
}

#[idempotent(workflow, key = event.id, subject = "provider")]
async fn callback(Query(event): Query<Event>) -> Ship {
    Ship { order: event.order }
}

#[idempotent(workflow, shared_scope)]
async fn guest(Json(order): Json<u32>) -> Ship {
    Ship { order }
}

#[derive(Serialize, Deserialize)]
struct Ship {
    order: u32,
}

/// The key of each call. The first call gets no answer.
#[derive(Clone, Default)]
struct Warehouse(Arc<Mutex<Vec<String>>>);

impl Warehouse {
    async fn ship(&self, key: String) -> Result<(), &'static str> {
        let mut keys = self.0.lock();
        keys.push(key);
        (keys.len() > 1).then_some(()).ok_or("no answer")
    }

    #[track_caller]
    fn assert_one_shipment_in_two_calls(&self) {
        let keys = self.0.lock();
        assert!(
            matches!(&keys[..], [first, second] if first == second),
            "{keys:?}"
        );
    }
}

impl Workflow for Ship {
    const NAME: &str = "ship";
    type State = Warehouse;
    type Response = String;

    async fn run(self, warehouse: &Warehouse, steps: &mut Steps) -> Result<String, BoxError> {
        steps
            .call("ship", &self.order, KEYS, |key| warehouse.ship(key))
            .await?;
        Ok(format!("shipped {}", self.order))
    }
}

struct Shop {
    app: Router,
    runtime: IdempotencyRuntime,
    warehouse: Warehouse,
    handler_runs: Runs,
}

impl Shop {
    fn new(settings: Settings) -> Self {
        let (warehouse, handler_runs) = (Warehouse::default(), Runs::default());
        let runtime = IdempotencyRuntime::builder(Caller::subject().or(Caller::peer()))
            .store(LeasedStore::new())
            .settings(settings)
            .workflow::<Ship>(warehouse.clone())
            .build()
            .unwrap();
        let app = Router::new()
            .route("/webhook", on_post(webhook))
            .route("/callback", get(callback))
            .route("/guest", on_post(guest))
            .layer(Extension(runtime.clone()))
            .with_state(handler_runs.clone());
        Self {
            app,
            runtime,
            warehouse,
            handler_runs,
        }
    }

    fn without_worker() -> Self {
        Self::new(Settings::default().workflows(|workflows| workflows.worker_concurrency(0)))
    }

    /// Each delivery has a different body, and no key header.
    async fn deliver(&self, id: &str, order: u32) -> Reply {
        let event = json!({ "id": id, "order": order, "runs": self.handler_runs.count() });
        let request = post("/webhook").header("content-type", "application/json");
        send(&self.app, request.body(event.to_string().into()).unwrap()).await
    }

    /// Each request comes from a different address.
    async fn as_guest(&self, key: &str, address: &str) -> Reply {
        let mut request = keyed("/guest", key, "7");
        request
            .headers_mut()
            .insert("x-forwarded-for", address.parse().unwrap());
        send(&self.app, request).await
    }

    async fn until_no_journal_is_open(&self) {
        let is_closed = async || self.runtime.operator().journal_stats().await.unwrap().open == 0;
        eventually("the worker closes the journal", is_closed).await;
    }
}

#[track_caller]
fn assert_failed(reply: &Reply) {
    assert_eq!(reply.problem(), "urn:idempotency:workflow-failed");
}

#[tokio::test(start_paused = true)]
async fn a_second_delivery_continues_the_workflow_and_a_third_is_replayed() {
    let shop = Shop::without_worker();
    assert_failed(&shop.deliver("evt_1", 7).await);
    shop.deliver("evt_1", 7).await.assert_fresh(200);
    let replay = shop.deliver("evt_1", 7).await;
    replay.assert_replayed(200);
    assert_eq!(replay.text(), "shipped 7");
    assert_eq!(shop.handler_runs.count(), 1);
    shop.warehouse.assert_one_shipment_in_two_calls();
}

#[tokio::test(start_paused = true)]
async fn the_worker_finishes_an_event_that_is_delivered_only_once() {
    let shop = Shop::new(Settings::default());
    assert_failed(&shop.deliver("evt_1", 7).await);
    shop.until_no_journal_is_open().await;
    shop.warehouse.assert_one_shipment_in_two_calls();

    let replay = shop.deliver("evt_1", 7).await;
    replay.assert_replayed(200);
    assert_eq!(replay.text(), "shipped 7");
    assert_eq!(shop.handler_runs.count(), 1);
}

#[tokio::test(start_paused = true)]
async fn another_event_has_a_journal_and_a_provider_key_of_its_own() {
    let shop = Shop::without_worker();
    assert_failed(&shop.deliver("evt_1", 7).await);
    shop.deliver("evt_2", 7).await.assert_fresh(200);
    let keys = shop.warehouse.0.lock().clone();
    assert!(
        matches!(&keys[..], [first, second] if first != second),
        "{keys:?}"
    );
    assert_eq!(
        shop.runtime.operator().journal_stats().await.unwrap().open,
        1
    );
}

#[tokio::test(start_paused = true)]
async fn an_event_with_a_different_compared_value_does_not_continue_the_workflow() {
    let shop = Shop::without_worker();
    assert_failed(&shop.deliver("evt_1", 7).await);
    let reused = shop.deliver("evt_1", 8).await;
    assert_eq!(reused.problem(), "urn:idempotency:key-reused");
    assert_eq!(shop.warehouse.0.lock().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_event_that_the_handler_rejects_can_be_delivered_again() {
    let shop = Shop::without_worker();
    for _ in 0..2 {
        shop.deliver("evt_1", 0).await.assert_fresh(503);
    }
    assert_eq!(shop.handler_runs.count(), 2);
    assert_eq!(
        shop.runtime.operator().journal_stats().await.unwrap().open,
        0
    );
}

/// Otherwise it would free the key of a handler that passes this response on.
#[tokio::test]
async fn the_verdict_release_does_not_stay_in_a_rejection() {
    #[idempotent(workflow, shared_scope)]
    async fn nothing_to_ship() -> Result<Ship, (Verdict, StatusCode)> {
        Err((Verdict::Release, StatusCode::NO_CONTENT))
    }
    let app = Router::new()
        .route("/", on_post(nothing_to_ship))
        .layer(Extension(Shop::without_worker().runtime));
    let response = app.oneshot(keyed("/", GUEST_KEY, "")).await.unwrap();
    assert_eq!(response.status(), 204);
    assert_eq!(response.extensions().get::<Verdict>(), None);
}

#[tokio::test(start_paused = true)]
async fn an_event_without_an_id_starts_no_workflow() {
    let shop = Shop::without_worker();
    assert_eq!(shop.deliver("", 7).await.status, 400);
    assert_eq!(shop.handler_runs.count(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_get_request_with_a_key_in_its_query_runs_a_workflow() {
    let shop = Shop::without_worker();
    let visit = async || {
        let request = axum::http::Request::get("/callback?id=evt_1&order=7");
        send(&shop.app, request.body("".into()).unwrap()).await
    };
    assert_failed(&visit().await);
    visit().await.assert_fresh(200);
    visit().await.assert_replayed(200);
    shop.warehouse.assert_one_shipment_in_two_calls();
}

#[tokio::test(start_paused = true)]
async fn a_guest_continues_the_workflow_from_another_address() {
    let shop = Shop::without_worker();
    assert_failed(&shop.as_guest(GUEST_KEY, "192.0.2.1").await);
    shop.as_guest(GUEST_KEY, "192.0.2.2")
        .await
        .assert_fresh(200);
    shop.as_guest(GUEST_KEY, "192.0.2.3")
        .await
        .assert_replayed(200);
    shop.warehouse.assert_one_shipment_in_two_calls();
}

#[tokio::test(start_paused = true)]
async fn the_worker_finishes_the_workflow_of_a_guest() {
    let shop = Shop::new(Settings::default());
    assert_failed(&shop.as_guest(GUEST_KEY, "192.0.2.1").await);
    shop.until_no_journal_is_open().await;
    let found = shop.runtime.find_key(None, "POST /guest", GUEST_KEY).await;
    assert!(matches!(found.unwrap(), Some(KeyState::Finished { .. })));
    shop.as_guest(GUEST_KEY, "192.0.2.2")
        .await
        .assert_replayed(200);
    shop.warehouse.assert_one_shipment_in_two_calls();
}

#[tokio::test(start_paused = true)]
async fn a_guest_starts_no_workflow_with_a_key_that_can_be_guessed() {
    let shop = Shop::without_worker();
    let reply = shop.as_guest("order-1", "192.0.2.1").await;
    assert_eq!(reply.problem(), "urn:idempotency:key-malformed");
    assert!(shop.warehouse.0.lock().is_empty());
}
