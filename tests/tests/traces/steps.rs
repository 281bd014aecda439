//! The spans of steps, and of the attempts of the worker.

use std::time::Duration;

use axum::{Extension, Router, routing::post};
use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, MemoryStore, RuntimeBuilder, Settings, SqliteStore, Tx,
    idempotent,
    testing::LeasedStore,
    workflow::{CallSafety, Steps, Workflow},
};
use idempotent_tests::{
    http::{Runs, keyed, send},
    sqlite::SqliteFile,
};
use opentelemetry::trace::{SpanId, Status};
use serde::{Deserialize, Serialize};
use sqlx::Sqlite;
use tokio::time::sleep;
use tracing::info_span;

use crate::trace::{REQUEST, Trace, assert_child, field, outcome};

const STEP: &str = "idempotency.step";
const WORKFLOW: &str = "idempotency.workflow";
const KEYS: CallSafety = CallSafety::KeyValidFor(Duration::from_hours(24));

/// The third run fails.
async fn work(runs: &Runs) -> Result<String, String> {
    info_span!("work").in_scope(|| match runs.add() {
        3 => Err("secret error".to_owned()),
        _ => Ok("secret result".to_owned()),
    })
}

#[idempotent(workflow)]
async fn start<W: Workflow + Default>() -> W {
    W::default()
}

fn builder() -> RuntimeBuilder {
    IdempotencyRuntime::builder(Caller::shared())
        .store(MemoryStore::new())
        .settings(Settings::default().workflows(|workflows| workflows.worker_concurrency(0)))
}

fn app<W: Workflow<State = Runs> + Default>(
    builder: RuntimeBuilder,
) -> (Router, IdempotencyRuntime) {
    let runtime = builder.workflow::<W>(Runs::default()).build().unwrap();
    let app = Router::new().route("/", post(start::<W>));
    (app.layer(Extension(runtime.clone())), runtime)
}

async fn trace_request(app: &Router) -> Trace {
    Trace::of(send(app, keyed("/", "key", ""))).await
}

#[derive(Default, Serialize, Deserialize)]
struct Pay;

impl Workflow for Pay {
    const NAME: &str = "pay";
    type State = Runs;
    type Response = String;

    async fn run(self, runs: &Runs, steps: &mut Steps) -> Result<String, BoxError> {
        steps.value("price", &(), || work(runs)).await?;
        steps
            .transaction("order", &(), async |_: &mut Tx<Sqlite>| work(runs).await)
            .await?;
        Ok(steps.call("charge", "secret", KEYS, |_| work(runs)).await?)
    }
}

#[tokio::test]
async fn each_step_runs_in_a_child_span_with_its_outcome() {
    let file = SqliteFile::new();
    SqliteStore::migrate(&file.pool()).await.unwrap();
    let store = SqliteStore::new(file.pool(), "shop").await.unwrap();
    let (app, _) = app::<Pay>(builder().store(store));

    let first = trace_request(&app).await;
    let [request] = first.spans(REQUEST).await;
    let steps = first.spans::<3>(STEP).await;
    assert_eq!(
        steps.each_ref().map(|step| field(step, STEP)),
        ["price", "order", "charge"]
    );
    assert_eq!(
        steps.each_ref().map(outcome),
        ["executed", "executed", "failed Failed"]
    );
    assert!(matches!(steps[2].status, Status::Error { .. }));
    for (step, work) in steps.iter().zip(first.spans::<3>("work").await) {
        assert_child(step, &request);
        assert_child(&work, step);
        assert!(!format!("{:?}", step.attributes).contains("secret"));
    }

    let steps = trace_request(&app).await.spans::<3>(STEP).await;
    assert_eq!(
        steps.each_ref().map(outcome),
        ["replayed", "replayed", "executed"]
    );
}

/// Its second call is too late, and its last call fails once.
#[derive(Default, Serialize, Deserialize)]
struct Late;

impl Workflow for Late {
    const NAME: &str = "late";
    type State = Runs;
    type Response = String;

    async fn run(self, runs: &Runs, steps: &mut Steps) -> Result<String, BoxError> {
        steps.call("charge", &(), KEYS, |_| work(runs)).await?;
        sleep(Duration::from_secs(2)).await;
        let ship = steps.call("ship", &(), KEYS, |_| work(runs));
        assert!(ship.skip_after(Duration::from_secs(1)).await?.is_err());
        steps.call("refund", &(), KEYS, |_| work(runs)).await?;
        Ok(steps.call("notify", &(), KEYS, |_| work(runs)).await?)
    }
}

#[tokio::test(start_paused = true)]
async fn a_skipped_step_has_a_span_without_an_error() {
    let (app, _) = app::<Late>(builder().store(LeasedStore::new()));
    let steps = trace_request(&app).await.spans::<4>(STEP).await;
    assert_eq!(
        steps.each_ref().map(outcome),
        ["executed", "skipped", "executed", "failed Failed"]
    );
    assert_eq!(steps[1].status, Status::Unset);

    let steps = trace_request(&app).await.spans::<4>(STEP).await;
    assert_eq!(
        steps.each_ref().map(outcome),
        ["replayed", "replayed", "replayed", "executed"]
    );
}

/// Its call fails in the request, and in the first attempt of the worker.
#[derive(Default, Serialize, Deserialize)]
struct Abandoned;

impl Workflow for Abandoned {
    const NAME: &str = "abandoned";
    type State = Runs;
    type Response = ();

    async fn run(self, runs: &Runs, steps: &mut Steps) -> Result<(), BoxError> {
        let charge = async |_| (runs.add() > 2).then_some(()).ok_or("secret error");
        Ok(steps.call("charge", "secret", KEYS, charge).await?)
    }
}

#[tokio::test(start_paused = true)]
async fn each_attempt_of_the_worker_is_a_trace_with_the_id_of_the_request() {
    let builder = IdempotencyRuntime::builder(Caller::shared())
        .store(MemoryStore::new())
        .store(LeasedStore::new());
    let (app, runtime) = app::<Abandoned>(builder);
    let first = trace_request(&app).await;
    let [request] = first.spans(REQUEST).await;
    let id = runtime
        .operator()
        .id_of(None, "POST /", "key")
        .await
        .unwrap()
        .unwrap()
        .to_string();
    assert_eq!(field(&request, "idempotency.id"), id);

    for (expected, step_outcome) in [("failed", "failed Failed"), ("finished", "executed")] {
        let trace = Trace::with(WORKFLOW, "idempotency.outcome", expected).await;
        let [attempt] = trace.spans(WORKFLOW).await;
        assert_eq!(attempt.parent_span_id, SpanId::INVALID);
        assert_eq!(field(&attempt, WORKFLOW), "abandoned");
        assert_eq!(field(&attempt, "idempotency.id"), id);
        assert_eq!(
            matches!(attempt.status, Status::Error { .. }),
            expected == "failed"
        );
        assert!(!format!("{:?}", attempt.attributes).contains("secret"));
        let [step] = trace.spans(STEP).await;
        assert_child(&step, &attempt);
        assert_eq!(outcome(&step), step_outcome);
    }
    let [] = first.spans(WORKFLOW).await;
}

/// Its check never has a result.
#[derive(Default, Serialize, Deserialize)]
struct Patient;

impl Workflow for Patient {
    const NAME: &str = "patient";
    type State = Runs;
    type Response = ();

    async fn run(self, _: &Runs, steps: &mut Steps) -> Result<(), BoxError> {
        let check = async |_| Ok::<_, BoxError>(None);
        Ok(steps
            .wait("payment", &(), Duration::from_hours(1), check)
            .await?)
    }
}

#[tokio::test(start_paused = true)]
async fn a_check_without_a_result_has_the_outcome_waiting_and_no_error() {
    let builder = IdempotencyRuntime::builder(Caller::shared())
        .store(MemoryStore::new())
        .store(LeasedStore::new());
    let (app, _runtime) = app::<Patient>(builder);
    let [first_check] = trace_request(&app).await.spans(STEP).await;
    let trace = Trace::with(WORKFLOW, WORKFLOW, Patient::NAME).await;
    let [attempt] = trace.spans(WORKFLOW).await;
    let [second_check] = trace.spans(STEP).await;
    for span in [first_check, attempt, second_check] {
        assert_eq!(
            (outcome(&span).as_str(), span.status),
            ("waiting", Status::Unset)
        );
    }
}
