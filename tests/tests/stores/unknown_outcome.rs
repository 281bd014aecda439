//! A request that may have taken effect is rejected until somebody has found out.

use std::time::Duration;

use axum::{
    Extension, Router,
    http::{StatusCode, response::Parts},
    routing::post,
};
use idempotent_runtime::{
    ErrorKind, Verdict, idempotent,
    operator::{Decision, KeyState, OpenJournal},
};
use idempotent_tests::{
    by_key::ByKey as _,
    http::{Runs, keyed, send},
    service::{Replica, Service},
    wait::eventually,
};
use serde_json::json;

const ROUTE: &str = "POST /payments/{payment}";

fn timeout_is_unknown(response: &Parts) -> Verdict {
    match response.status {
        StatusCode::GATEWAY_TIMEOUT => Verdict::OutcomeUnknown,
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

/// A replica whose unknown outcomes can be decided soon.
fn replica(service: &Service) -> Replica {
    let settings = service
        .settings
        .clone()
        .workflows(|workflows| workflows.call_timeout(Duration::from_millis(100)));
    service.replica_with(
        settings.workflows(|workflows| workflows.call_grace_period(Duration::from_millis(100))),
    )
}

/// Waits until the key `k` can be decided, and decides it. Returns the journal as it was before.
async fn decide(replica: &Replica, route: &str, decision: Decision) -> OpenJournal {
    let runtime = &replica.runtime;
    let id = runtime
        .operator()
        .id_of(None, route, "k")
        .await
        .unwrap()
        .unwrap();
    let read = async || runtime.operator().journal(id).await.unwrap().unwrap();
    eventually("the journal has a version", async || {
        read().await.version.is_some()
    })
    .await;
    let journal = read().await;
    runtime
        .operator()
        .decide(id, journal.version.unwrap(), decision)
        .await
        .unwrap();
    journal
}

pub(crate) async fn an_unknown_outcome_is_rejected_until_it_is_decided(service: Service) {
    let (one, two, runs) = (replica(&service), replica(&service), Runs::default());
    let pay = async |replica| send(&app(replica, &runs), keyed("/payments/7", "k", "")).await;
    let find = async || two.runtime.find_key(None, ROUTE, "k").await.unwrap();
    assert_eq!(find().await, None);
    pay(&one).await.assert_fresh(504);
    for _ in 0..2 {
        assert_eq!(pay(&two).await.problem(), "urn:idempotency:outcome-unknown");
    }
    let unknown = find().await;
    assert_eq!(unknown, Some(KeyState::OutcomeUnknown));
    let kept = two.runtime.forget_key(None, ROUTE, "k").await.unwrap();
    assert_eq!(kept, unknown);

    let paid = Decision::close(StatusCode::CREATED, json!({ "payment": 7 }));
    let journal = decide(&two, ROUTE, paid.clone()).await;
    let age = journal
        .opened_at
        .elapsed()
        .unwrap_or_else(|ahead| ahead.duration());
    assert!(age < Duration::from_mins(1), "{age:?}");
    let reply = pay(&one).await;
    reply.assert_replayed(201);
    assert_eq!(reply.text(), r#"{"payment":7}"#);
    assert_eq!(reply.headers["content-type"], "application/json");
    let again = two
        .runtime
        .operator()
        .decide(journal.id, journal.version.unwrap(), paid)
        .await;
    assert_eq!(again.unwrap_err().kind(), ErrorKind::Conflict);
    assert!(matches!(
        find().await,
        Some(KeyState::Finished {
            status: StatusCode::CREATED,
            ..
        })
    ));

    two.runtime.forget_key(None, ROUTE, "k").await.unwrap();
    assert_eq!(find().await, None);
    assert_eq!(pay(&one).await.text(), "run 2");
}

pub(crate) async fn a_request_that_had_no_effect_can_run_again(service: Service) {
    let (one, runs) = (replica(&service), Runs::default());
    let pay = async || send(&app(&one, &runs), keyed("/payments/7", "k", "")).await;
    pay().await.assert_fresh(504);
    // The response does not wait for a slow write of the record.
    one.runtime.drain(Duration::from_mins(1)).await.unwrap();
    decide(&one, ROUTE, Decision::NoEffect).await;
    assert_eq!(pay().await.text(), "run 2");
}
