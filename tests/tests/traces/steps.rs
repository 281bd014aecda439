//! The spans of steps.

use axum::{Extension, Router, extract::State, routing::post};
use idempotent_runtime::{
    Caller, IdempotencyLayer, IdempotencyRuntime, SqliteStore, StepError, Steps, Tx, idempotent,
};
use idempotent_tests::{
    http::{Runs, keyed, send},
    sqlite::SqliteFile,
};
use opentelemetry::trace::Status;
use sqlx::Sqlite;
use tracing::info_span;

use crate::trace::{REQUEST, Trace, assert_child, field, outcome};

/// The third run fails.
async fn work(runs: &Runs) -> Result<String, String> {
    info_span!("work").in_scope(|| match runs.add() {
        3 => Err("secret error".to_owned()),
        _ => Ok("secret result".to_owned()),
    })
}

async fn pay(State(runs): State<Runs>, mut steps: Steps) -> Result<String, StepError> {
    steps.value("price", "secret", || work(&runs)).await?;
    steps
        .transaction("order", "secret", async |_: &mut Tx<Sqlite>| {
            work(&runs).await
        })
        .await?;
    steps.call("charge", "secret", |_| work(&runs)).await
}

#[idempotent]
async fn guarded_pay(runs: State<Runs>, steps: Steps) -> Result<String, StepError> {
    pay(runs, steps).await
}

#[tokio::test]
async fn each_step_runs_in_a_child_span_with_its_outcome() {
    for handler in [
        post(guarded_pay),
        post(pay).route_layer(IdempotencyLayer::default()),
    ] {
        let file = SqliteFile::new();
        SqliteStore::migrate(&file.pool()).await.unwrap();
        let store = SqliteStore::new(file.pool(), "shop").await.unwrap();
        let builder = IdempotencyRuntime::builder(Caller::shared());
        let app = Router::new()
            .route("/", handler)
            .layer(Extension(builder.store(store).build().unwrap()))
            .with_state(Runs::default());

        let first = Trace::of(send(&app, keyed("/", "key", ""))).await;
        let [request] = first.spans(REQUEST).await;
        let steps = first.spans::<3>("idempotency.step").await;
        assert_eq!(
            steps.each_ref().map(|step| field(step, "idempotency.step")),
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

        let retry = Trace::of(send(&app, keyed("/", "key", ""))).await;
        let steps = retry.spans::<3>("idempotency.step").await;
        assert_eq!(
            steps.each_ref().map(outcome),
            ["replayed", "replayed", "executed"]
        );
    }
}
