//! Clients that leave.

use std::time::Duration;

use axum::extract::Request;
use futures_util::FutureExt as _;
use idempotent_tests::http::{send, until};
use tokio::task::unconstrained;

use crate::{
    on_both,
    order_service::{Database, OrderService, order},
};

on_both! {
    a_transaction_is_committed_although_its_client_has_left
    a_transaction_without_a_key_outlives_its_client_too
    no_transaction_stays_open_whenever_a_client_leaves
}

async fn a_transaction_is_committed_although_its_client_has_left(service: OrderService) {
    leave_during_the_run(&service, order("k", "tea", "succeed", 250)).await;
    let body = order("k", "tea", "succeed", 250);
    let again = send(&service.app, body).await;
    again.assert_replayed(201);
    assert_eq!((service.rows("tea").await, service.runs.count()), (1, 1));
}

async fn a_transaction_without_a_key_outlives_its_client_too(service: OrderService) {
    let mut request = order("k", "tea", "succeed", 250);
    request.headers_mut().remove("idempotency-key");
    leave_during_the_run(&service, request).await;
    assert_eq!(service.rows("tea").await, 1);
}

/// Returns after the run has ended.
async fn leave_during_the_run(service: &OrderService, request: Request) {
    tokio::select! {
        biased;
        () = until(|| service.runs.count() == 1) => {}
        reply = send(&service.app, request) => unreachable!("the client leaves before {reply:?}"),
    }
    service.runtime.drain(Duration::from_mins(1)).await.unwrap();
}

async fn no_transaction_stays_open_whenever_a_client_leaves(service: OrderService) {
    for number in 0_u32..40 {
        let request = order(&format!("k{number}"), "tea", "succeed", 5);
        let limit = Duration::from_micros(150) * number;
        let sent = tokio::time::timeout(limit, send(&service.app, request));
        drop(sent.await);
    }
    service
        .runtime
        .drain(Duration::from_secs(20))
        .await
        .unwrap();
    let ran = service.runs.count();
    until(|| service.runtime.in_flight() == 0).await;
    assert_eq!(service.rows("tea").await, i64::try_from(ran).unwrap());
    if let Database::Postgres(pool) = &service.database {
        let open = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND state LIKE 'idle in transaction%'";
        let open: i64 = sqlx::query_scalar(open).fetch_one(pool).await.unwrap();
        assert_eq!(open, 0);
    }
    for number in 0..15 {
        let reply = service
            .order(&format!("next-{number}"), "next", "succeed")
            .await;
        reply.assert_fresh(201);
    }
}

/// Such tasks would pile up behind the releases of a slow store.
#[tokio::test]
async fn clients_that_leave_before_their_transaction_leave_no_task() {
    let service = OrderService::sqlite().await;
    service
        .order("first", "tea", "succeed")
        .await
        .assert_fresh(201);
    for number in 0..20 {
        let request = send(
            &service.app,
            order(&number.to_string(), "tea", "succeed", 0),
        );
        assert!(unconstrained(request).now_or_never().is_none());
    }
    let drained = service.runtime.drain(Duration::from_mins(1)).now_or_never();
    assert!(drained.is_some(), "releases are pending");
}
