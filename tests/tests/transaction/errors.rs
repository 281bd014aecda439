//! Errors that look like a success.

use axum::{
    Extension, Router,
    body::Body,
    extract::Request,
    http::{StatusCode, response::Parts},
    response::{IntoResponse as _, Redirect, Response},
    routing::{MethodRouter, post},
};
use idempotent_runtime::{Tx, Verdict, idempotent};
use idempotent_tests::{
    http::{Outcome, keyed, send},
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

/// What two equal requests have caused.
#[derive(Debug, PartialEq)]
struct Effects {
    second: Outcome,
    rows: i64,
    warnings: usize,
}

async fn send_twice(route: MethodRouter, has_key: bool, warning: &str) -> Effects {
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
    Effects {
        second: send(&app, request()).await.outcome(),
        rows: service.rows("tea").await,
        warnings: log.with(warning).len(),
    }
}

#[tokio::test]
async fn an_error_without_a_status_rolls_back() {
    #[idempotent(transaction)]
    async fn transfer(tx: Tx<Sqlite>) -> Result<String, String> {
        insert(tx).await;
        Err("no such account".to_owned())
    }
    for has_key in [true, false] {
        let effects = send_twice(post(transfer), has_key, "that Axum sends as a 200").await;
        let expected = Effects {
            second: Outcome::Fresh(200),
            rows: 0,
            warnings: 1,
        };
        assert_eq!(effects, expected, "{has_key}");
    }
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
            let effects = send_twice(route, has_key, "WARN a transaction is committed").await;
            assert_eq!(effects.warnings, warnings, "{effects:?}");
        }
    }
}

#[tokio::test]
async fn a_redirect_that_rolls_back_without_a_verdict_is_logged_once() {
    #[idempotent(transaction)]
    async fn submit(Extension(verdict): Extension<Option<Verdict>>, tx: Tx<Sqlite>) -> Response {
        insert(tx).await;
        (verdict, Redirect::to("/thanks")).into_response()
    }
    for (verdict, has_key, rows, warnings) in [
        (None, true, 0, 1),
        (None, false, 0, 1),
        (Some(Verdict::Release), true, 0, 0),
        (Some(Verdict::Store), true, 1, 0),
    ] {
        let route = post(submit).layer(Extension(verdict));
        let effects = send_twice(route, has_key, "a redirect without a verdict").await;
        assert_eq!(
            (effects.rows, effects.warnings),
            (rows, warnings),
            "{verdict:?}"
        );
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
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
