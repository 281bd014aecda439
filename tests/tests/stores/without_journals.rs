//! What a store without journals cannot do, and how the library says so.

use std::time::Duration;

use axum::{Extension, Router, http::StatusCode, routing::post};
use idempotent_runtime::{
    ErrorKind, Verdict, idempotent, lock::InProcessLock, operator::Decision, store::LockedStore,
};
use idempotent_tests::{
    by_key::ByKey as _,
    http::{Reply, Runs, keyed, send},
    log::Log,
    service::{Replica, Service},
    store::HOUR,
};
use tokio::time::sleep;

use crate::faulty_cache::MapCache;

fn service() -> Service {
    Service::on([LockedStore::new(MapCache::default()).lock(InProcessLock::new())])
}

#[tokio::test(start_paused = true)]
async fn forget_says_that_it_needs_journals_and_keeps_the_record() {
    let replica = service().replica();
    replica.send("/", "tea").await.assert_fresh(201);
    let error = replica
        .runtime
        .forget_key(None, "POST /", "k")
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Store);
    assert!(
        format!("{error:#}").contains("has no journals: use"),
        "{error}"
    );
    replica.send("/", "tea").await.assert_replayed(201);
}

#[idempotent(retention = "1h")]
async fn unknown_outcome(Extension(runs): Extension<Runs>) -> (Verdict, (StatusCode, String)) {
    (
        Verdict::OutcomeUnknown,
        (StatusCode::BAD_GATEWAY, format!("run {}", runs.add())),
    )
}

async fn pay(replica: &Replica, service: &Service) -> Reply {
    let app = Router::new()
        .route("/", post(unknown_outcome))
        .layer(Extension(service.runs.clone()))
        .layer(Extension(replica.runtime.clone()));
    send(&app, keyed("/", "k", "")).await
}

#[tokio::test(start_paused = true)]
async fn an_unknown_outcome_logs_an_error_and_rejects_retries_for_a_week() {
    let (log, _guard) = Log::begin();
    let service = service();
    pay(&service.replica(), &service).await.assert_fresh(502);
    let [line] = log.with("get a 409 for a week").try_into().unwrap();
    assert!(line.contains("ERROR"), "{line}");
    for wait in [Duration::ZERO, 167 * HOUR] {
        sleep(wait).await;
        let retry = pay(&service.replica(), &service).await;
        assert_eq!(retry.problem(), "urn:idempotency:outcome-unknown");
    }
    assert_eq!(service.runs.count(), 1);
}

#[tokio::test(start_paused = true)]
async fn decide_says_that_it_needs_journals_and_does_not_free_the_key() {
    let service = service();
    let replica = service.replica();
    let runtime = &replica.runtime;
    pay(&replica, &service).await.assert_fresh(502);
    sleep(HOUR).await;
    let id = runtime
        .operator()
        .id_of(None, "POST /", "k")
        .await
        .unwrap()
        .unwrap();
    let journal = runtime.operator().journal(id).await.unwrap().unwrap();
    for decision in [Decision::NoEffect, Decision::close(StatusCode::CREATED, 7)] {
        let decided = runtime
            .operator()
            .decide(id, journal.version.unwrap(), decision)
            .await;
        let error = decided.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Store);
        assert!(
            format!("{error:#}").contains("has no journals: use"),
            "{error}"
        );
    }
    pay(&replica, &service).await.assert_fresh(409);
}
