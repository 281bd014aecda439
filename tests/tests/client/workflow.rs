//! The client and a workflow together.

use std::time::Duration;

use axum::{Extension, Router, extract::Request, routing::post};
use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, RuntimeBuilder, Settings,
    client::{ClientExt, Intent, ResponseExt},
    idempotent,
    operator::JournalFilter,
    testing::LeasedStore,
    workflow::{CallSafety, Steps, Workflow},
};
use idempotent_tests::http::Runs;
use reqwest::Response;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tower::ServiceExt as _;

use crate::{client, quick, server::run};

const KEYS: CallSafety = CallSafety::KeyValidFor(Duration::from_hours(24));

#[idempotent(workflow)]
async fn pay() -> Payment {
    Payment
}

/// The route in the version before it got its workflow.
#[idempotent(required)]
async fn pay_without_workflow() {}

/// The first call fails.
#[derive(Serialize, Deserialize)]
struct Payment;

impl Workflow for Payment {
    const NAME: &str = "payment";
    type State = Runs;
    type Response = String;

    async fn run(self, calls: &Runs, steps: &mut Steps) -> Result<String, BoxError> {
        let charge = async |_| match calls.add() {
            1 => Err("no answer"),
            call => Ok(format!("paid in call {call}")),
        };
        Ok(steps.call("charge", &(), KEYS, charge).await?)
    }
}

fn builder(store: &LeasedStore) -> RuntimeBuilder {
    let builder = IdempotencyRuntime::builder(Caller::shared()).store(store.clone());
    builder.settings(Settings::default().workflows(|workflows| workflows.worker_concurrency(0)))
}

fn replica(store: &LeasedStore) -> (Router, IdempotencyRuntime) {
    let runtime = builder(store)
        .workflow::<Payment>(Runs::default())
        .build()
        .unwrap();
    let app = Router::new().route("/", post(pay));
    (app.layer(Extension(runtime.clone())), runtime)
}

fn intent(url: &str) -> Intent {
    Intent::new(&client(quick()).post(url).build().unwrap()).unwrap()
}

async fn problem(response: Response) -> Value {
    assert!(!response.is_final());
    let problem: Value = serde_json::from_str(&response.text().await.unwrap()).unwrap();
    problem["type"].clone()
}

async fn fail_once(intent: &Intent) {
    let response = client(quick().attempts(1)).send(intent).await;
    assert_eq!(
        problem(response.unwrap()).await,
        "urn:idempotency:workflow-failed"
    );
}

async fn assert_paid(response: Response, attempts: u32) {
    assert!(response.is_final());
    assert_eq!(response.attempts(), attempts);
    assert_eq!(response.text().await.unwrap(), "paid in call 2");
}

#[tokio::test]
async fn a_failed_workflow_is_retried_until_it_has_finished() {
    let (app, _) = replica(&LeasedStore::new());
    let response = client(quick()).post(run(app).await).send().await;
    assert_paid(response.unwrap(), 2).await;
}

#[tokio::test]
async fn an_unavailable_workflow_is_retried_until_a_replica_knows_it() {
    let store = LeasedStore::new();
    let (new, _) = replica(&store);
    let old = Router::new()
        .route("/", post(pay_without_workflow))
        .layer(Extension(builder(&store).build().unwrap()));
    let requests = Runs::default();
    let balancer = move |request: Request| {
        let replica = if matches!(requests.add(), 2..=4) {
            &old
        } else {
            &new
        };
        replica.clone().oneshot(request)
    };
    let intent = intent(&run(Router::new().fallback(balancer)).await);
    fail_once(&intent).await;

    let response = client(quick().attempts(1)).send(&intent).await;
    assert_eq!(
        problem(response.unwrap()).await,
        "urn:idempotency:workflow-unavailable"
    );
    assert_paid(client(quick()).send(&intent).await.unwrap(), 3).await;
}

#[tokio::test]
async fn the_intent_of_a_parked_workflow_gets_the_result_after_a_resume() {
    let (app, runtime) = replica(&LeasedStore::new());
    let intent = intent(&run(app).await);
    fail_once(&intent).await;
    let page = runtime
        .operator()
        .journals(&JournalFilter::default())
        .await
        .unwrap();
    let id = page.journals[0].id;
    runtime.operator().pause(id).await.unwrap();

    let parked = client(quick()).send(&intent).await.unwrap();
    assert_eq!(parked.attempts(), 1);
    assert_eq!(problem(parked).await, "urn:idempotency:workflow-parked");

    runtime.operator().resume(id).await.unwrap();
    assert_paid(client(quick()).send(&intent).await.unwrap(), 1).await;
}
