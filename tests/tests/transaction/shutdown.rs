//! A shutdown waits for the transactions that have begun, and rejects the others.

use std::{io, time::Duration};

use axum::{
    Extension, Router,
    body::Body,
    extract::{Request, State},
    routing::post,
};
use idempotent_runtime::{Caller, IdempotencyRuntime, MemoryStore, SqliteStore, Tx, idempotent};
use idempotent_tests::{
    http::{Runs, send, until},
    shutdown::{assert_rejected, shut_down},
};
use sqlx::Sqlite;
use tokio::time::{sleep, timeout};

use crate::{
    on_both,
    order_service::{Database, OrderService, order},
};

on_both! {
    a_late_request_is_rejected_and_runs_on_another_replica
    a_running_transaction_with_a_key_is_waited_for
    a_running_transaction_without_a_key_is_waited_for
}

async fn a_late_request_is_rejected_and_runs_on_another_replica(service: OrderService) {
    shut_down(&service.runtime).await;
    assert_rejected(&service.order("k", "tea", "succeed").await);
    assert_rejected(&service.order_without_key("tea", "succeed").await);
    assert_eq!(service.runs.count(), 0);

    let other = service.other_process().await;
    let retry = send(&other, order("k", "tea", "succeed", 0)).await;
    retry.assert_fresh(201);
    let retry = service.order("k", "tea", "succeed").await;
    retry.assert_replayed(201);
}

async fn a_running_transaction_with_a_key_is_waited_for(service: OrderService) {
    assert_waited_for(service, order("k", "tea", "succeed", 200)).await;
}

async fn a_running_transaction_without_a_key_is_waited_for(service: OrderService) {
    let mut request = order("k", "tea", "succeed", 200);
    request.headers_mut().remove("idempotency-key");
    assert_waited_for(service, request).await;
}

async fn assert_waited_for(service: OrderService, request: Request) {
    let shutdown = async {
        until(|| service.runs.count() == 1).await;
        shut_down(&service.runtime).await;
        assert_eq!(service.rows("tea").await, 1);
    };
    let (reply, ()) = tokio::join!(send(&service.app, request), shutdown);
    reply.assert_fresh(201);
}

#[tokio::test]
async fn a_request_without_a_key_that_waits_for_its_transaction_is_rejected() {
    let service = OrderService::sqlite().await;
    let Database::Sqlite(pool) = &service.database else {
        panic!("the service is on PostgreSQL")
    };
    let other_writer = pool.begin_with("BEGIN IMMEDIATE").await.unwrap();
    let (reply, (), _) = tokio::join!(
        biased;
        service.order_without_key("tea", "succeed"),
        shut_down(&service.runtime),
        other_writer.rollback(),
    );
    assert_rejected(&reply);
    assert_eq!(service.runs.count(), 0);
}

#[tokio::test]
async fn work_that_a_transaction_begins_during_the_shutdown_is_waited_for() {
    const MOMENT: Duration = Duration::from_millis(100);
    #[idempotent(transaction)]
    async fn begin_job(
        State(runs): State<Runs>,
        Extension(runtime): Extension<IdempotencyRuntime>,
        _tx: Tx<Sqlite>,
    ) {
        let _ = runs.add();
        sleep(MOMENT).await;
        let job = runtime.once("job", MOMENT, async move || {
            sleep(MOMENT).await;
            io::Result::Ok(runs.add())
        });
        drop(timeout(MOMENT / 10, job).await);
    }
    let store = SqliteStore::connect("sqlite::memory:", "tests").await;
    let runtime = IdempotencyRuntime::builder(Caller::shared())
        .store(MemoryStore::new())
        .transactions(store.unwrap());
    let (runtime, runs) = (runtime.build().unwrap(), Runs::default());
    let app = Router::new().route("/", post(begin_job));
    let app = app
        .layer(Extension(runtime.clone()))
        .with_state(runs.clone());
    let shutdown = async {
        until(|| runs.count() > 0).await;
        shut_down(&runtime).await;
    };
    let request = Request::post("/").body(Body::empty()).unwrap();
    tokio::join!(send(&app, request), shutdown);
    assert_eq!(runs.count(), 2);
}
