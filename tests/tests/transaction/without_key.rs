//! Requests without a key have a transaction too, but no record.

use axum::{Extension, Router, body::Body, extract::Request, routing::post};
use idempotent_runtime::{Tx, Verdict, idempotent};
use idempotent_tests::{background::Reports, log::Log};
use sqlx::Sqlite;
use tower::ServiceExt as _;

use crate::{
    on_both,
    order_service::{Database, OrderService},
};

on_both! {
    each_success_is_committed
    failures_are_rolled_back
}

async fn each_success_is_committed(service: OrderService) {
    for _ in 0..2 {
        let reply = service.order_without_key("tea", "succeed").await;
        reply.assert_fresh(201);
    }
    assert_eq!(service.rows("tea").await, 2);
}

async fn failures_are_rolled_back(service: OrderService) {
    let failed = "urn:idempotency:transaction-failed";
    assert_eq!(service.order_without_key("tea", "reject").await.status, 402);
    assert_eq!(service.order_without_key("tea", "panic").await.status, 500);
    assert_eq!(
        service.order_without_key("tea", "spawn").await.problem(),
        failed
    );
    assert_eq!(
        service
            .order_without_key("tea", "roll_back")
            .await
            .problem(),
        failed
    );
    assert_eq!(service.rows("tea").await, 0);
    // The request fails. PostgreSQL keeps the row, and SQLite turns the commit into a rollback.
    assert_eq!(
        service.order_without_key("milk", "commit").await.problem(),
        failed
    );
    match service.database {
        Database::Postgres(_) => assert_eq!(service.rows("milk").await, 1),
        Database::Sqlite(_) => assert_eq!(service.rows("milk").await, 0),
    }
}

#[tokio::test]
async fn a_transaction_that_cannot_commit_or_begin_is_logged() {
    let (log, _guard) = Log::begin();
    let errors = || {
        log.with("could not begin or may not have been committed")
            .len()
    };
    let service = OrderService::sqlite().await;
    service
        .order_without_key("tea", "roll_back")
        .await
        .assert_fresh(500);
    assert_eq!(errors(), 1);

    let Database::Sqlite(pool) = &service.database else {
        panic!("a service on SQLite")
    };
    pool.close().await;
    service
        .order_without_key("tea", "succeed")
        .await
        .assert_fresh(503);
    assert_eq!((errors(), service.runs.count()), (2, 1));
}

/// Otherwise it would free the key of a handler that passes this response on.
#[tokio::test]
async fn the_verdict_release_does_not_stay_in_the_response() {
    #[idempotent(transaction)]
    async fn read(_tx: Tx<Sqlite>) -> (Verdict, ()) {
        (Verdict::Release, ())
    }
    let service = OrderService::sqlite().await;
    let app = Router::new()
        .route("/", post(read))
        .layer(Extension(service.runtime.clone()));
    let request = Request::post("/").body(Body::empty()).unwrap();
    let response = app.oneshot(request).await.unwrap();
    assert_eq!(response.status(), 200);
    assert_eq!(response.extensions().get::<Verdict>(), None);
}

#[tokio::test]
async fn each_unknown_outcome_is_logged_and_counted() {
    #[idempotent(transaction)]
    async fn debit(_tx: Tx<Sqlite>) -> (Verdict, ()) {
        (Verdict::OutcomeUnknown, ())
    }
    let service = OrderService::sqlite().await;
    let app = Router::new()
        .route("/debits", post(debit))
        .layer(Extension(service.runtime.clone()));
    Reports::of(async |reports| {
        let (log, _guard) = Log::begin();
        for _ in 0..3 {
            let request = Request::post("/debits").body(Body::empty()).unwrap();
            app.clone().oneshot(request).await.unwrap();
        }
        assert_eq!(
            log.with("ERROR"),
            log.with("the outcome of a request is unknown")
        );
        assert_eq!(log.with("ERROR").len(), 3);
        assert_eq!(
            reports.value(r#"outcome_unknown{route="/debits"}"#),
            Some(3)
        );
    })
    .await;
}
