//! Errors that a verdict commits.

use axum::{
    Extension, Router,
    body::Body,
    extract::Request,
    http::{StatusCode, response::Parts},
    routing::{MethodRouter, post},
};
use idempotent_runtime::{Tx, Verdict, idempotent};
use idempotent_tests::{
    http::{keyed, send},
    log::Log,
};
use sqlx::{Postgres, Sqlite};

use crate::order_service::OrderService;

async fn insert(mut tx: Tx<Sqlite>) {
    let insert = sqlx::query("INSERT INTO orders (item) VALUES ('tea')");
    insert.execute(&mut *tx).await.unwrap();
}

fn always_store(_: &Parts) -> Verdict {
    Verdict::Store
}

/// Sends a request twice, and returns how often the log has this warning.
async fn send_twice(route: MethodRouter, has_key: bool, warning: &str) -> usize {
    let service = OrderService::sqlite().await;
    let runtime = Extension(service.runtime.clone());
    let app = Router::new().route("/", route).layer(runtime);
    let request = || {
        if has_key {
            keyed("/", "k", "")
        } else {
            Request::post("/").body(Body::empty()).unwrap()
        }
    };
    let (log, _guard) = Log::begin();
    send(&app, request()).await;
    send(&app, request()).await;
    log.with(warning).len()
}

#[tokio::test]
async fn a_commit_after_a_server_error_is_logged_once() {
    #[idempotent(transaction)]
    async fn by_response(tx: Tx<Sqlite>) -> (Verdict, Result<(), StatusCode>) {
        insert(tx).await;
        (Verdict::Store, Err(StatusCode::INTERNAL_SERVER_ERROR))
    }
    #[idempotent(transaction, verdict = always_store)]
    async fn by_function(tx: Tx<Sqlite>) -> StatusCode {
        insert(tx).await;
        StatusCode::BAD_GATEWAY
    }
    #[idempotent(transaction, verdict = always_store)]
    async fn declined(tx: Tx<Sqlite>) -> StatusCode {
        insert(tx).await;
        StatusCode::PAYMENT_REQUIRED
    }
    #[idempotent(verdict = always_store)]
    async fn without_transaction() -> StatusCode {
        StatusCode::BAD_GATEWAY
    }
    for has_key in [true, false] {
        for (route, warnings) in [
            (post(by_response), 1),
            (post(by_function), 1),
            (post(declined), 0),
            (post(without_transaction), 0),
        ] {
            let logged = send_twice(route, has_key, "WARN a transaction is committed").await;
            assert_eq!(logged, warnings, "{has_key}");
        }
    }
}

#[tokio::test]
#[cfg(feature = "servers")]
async fn the_log_of_a_stored_error_that_cannot_commit_names_the_cure() {
    #[idempotent(transaction, verdict = always_store)]
    async fn conflict(mut tx: Tx<Postgres>) -> StatusCode {
        let insert = sqlx::query("INSERT INTO orders VALUES (NULL)");
        insert.execute(&mut *tx).await.unwrap_err();
        StatusCode::CONFLICT
    }
    let service = OrderService::postgres().await;
    let runtime = Extension(service.runtime.clone());
    let app = Router::new().route("/", post(conflict)).layer(runtime);
    let (log, _guard) = Log::begin();
    send(&app, keyed("/", "k", "")).await.assert_fresh(500);
    assert!(log.with("`Verdict::Store`")[0].contains("`tx.savepoint()`"));
}
