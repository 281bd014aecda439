//! A request that may have taken effect is refused until somebody has found out.

use std::time::{Duration, SystemTime};

use axum::{
    Extension, Router,
    http::{StatusCode, response::Parts},
    routing::post,
};
use idempotent_runtime::{KeyState, Resolution, Verdict, idempotent, testing::Fault};
use idempotent_tests::{
    http::{Runs, keyed, send, until},
    service::{Replica, Service},
};
use serde_json::json;

const ROUTE: &str = "POST /payments/{payment}";

fn timeout_is_unknown(response: &Parts) -> Verdict {
    match response.status {
        StatusCode::GATEWAY_TIMEOUT => Verdict::Withhold,
        status if status.is_success() => Verdict::Store,
        _ => Verdict::Release,
    }
}

#[idempotent(verdict = timeout_is_unknown)]
async fn pay(Extension(runs): Extension<Runs>) -> (StatusCode, String) {
    let run = runs.add();
    let status = if run == 1 {
        StatusCode::GATEWAY_TIMEOUT
    } else {
        StatusCode::CREATED
    };
    (status, format!("run {run}"))
}

fn app(replica: &Replica, runs: &Runs) -> Router {
    let routes = Router::new()
        .route("/payments/{id}", post(pay))
        .layer(Extension(runs.clone()));
    routes.layer(Extension(replica.runtime.clone()))
}

pub(crate) async fn an_unknown_outcome_is_refused_until_it_is_resolved(service: Service) {
    let (one, two, runs) = (service.replica(), service.replica(), Runs::default());
    let pay = async |replica| send(&app(replica, &runs), keyed("/payments/7", "k", "")).await;
    let find = async || two.runtime.find(None, ROUTE, "k").await.unwrap();
    assert_eq!(find().await, None);
    assert_eq!(pay(&one).await.outcome(), (504, false));
    for _ in 0..2 {
        assert_eq!(pay(&two).await.problem(), "urn:idempotency:outcome-unknown");
    }
    let withheld = find().await;
    let is_recent = |ended: SystemTime| ended.elapsed().unwrap() < Duration::from_mins(1);
    assert!(matches!(withheld, Some(KeyState::OutcomeUnknown(Some(ended))) if is_recent(ended)));
    let kept = two.runtime.forget(None, ROUTE, "k").await.unwrap();
    assert_eq!(kept, withheld);

    let paid = Resolution::Succeeded(StatusCode::CREATED, json!({ "payment": 7 }));
    assert!(
        two.runtime
            .resolve(None, ROUTE, "k", paid.clone())
            .await
            .unwrap()
    );
    let reply = pay(&one).await;
    assert_eq!(
        (reply.outcome(), &*reply.text()),
        ((201, true), r#"{"payment":7}"#)
    );
    assert_eq!(reply.headers["content-type"], "application/json");
    assert!(
        !two.runtime.resolve(None, ROUTE, "k", paid).await.unwrap(),
        "it is known now"
    );
    assert!(matches!(
        find().await,
        Some(KeyState::Succeeded(StatusCode::CREATED, Some(_)))
    ));

    two.runtime.forget(None, ROUTE, "k").await.unwrap();
    assert_eq!(find().await, None);
    assert_eq!(pay(&one).await.text(), "run 2");
}

/// The replica dies while it runs a handler with `on_lost_run = "unknown"`.
pub(crate) async fn the_outcome_of_a_dead_replica_can_be_resolved(service: Service) {
    let (dying, living) = (service.replica().plan(60_000, 201), service.replica());
    let lost = dying.spawn("/unknown", "tea");
    until(|| service.runs.count() == 1).await;
    dying.link.down(Fault::Hang);
    lost.abort();
    assert_eq!(
        living.send("/unknown", "tea").await.problem(),
        "urn:idempotency:outcome-unknown"
    );
    let resolution = Resolution::Succeeded(StatusCode::CREATED, json!(7));
    assert!(
        living
            .runtime
            .resolve(None, "POST /unknown", "k", resolution)
            .await
            .unwrap()
    );
    let reply = living.send("/unknown", "tea").await;
    assert_eq!((reply.outcome(), &*reply.text()), ((201, true), "7"));
}

pub(crate) async fn a_request_that_had_no_effect_can_run_again(service: Service) {
    let (one, runs) = (service.replica(), Runs::default());
    let pay = async || send(&app(&one, &runs), keyed("/payments/7", "k", "")).await;
    assert_eq!(pay().await.outcome(), (504, false));
    assert!(
        one.runtime
            .resolve(None, ROUTE, "k", Resolution::Failed)
            .await
            .unwrap()
    );
    assert_eq!(pay().await.text(), "run 2");
}
