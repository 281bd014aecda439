//! The option `key`, the `lease` and unknown outcomes in a handler with a transaction.

use std::{sync::Arc, time::Duration};

use axum::{
    Extension, Json, Router,
    http::{StatusCode, response::Parts},
    routing::post as on_post,
};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, Settings, SqliteStore, Tx, Verdict, idempotent,
    operator::{Decision, KeyState},
};
use idempotent_tests::{
    by_key::ByKey as _,
    http::{Reply, keyed, post, send},
    log::Log,
    postgres::{PostgresDatabase, proxied},
    proxy::Proxy,
    sqlite::SqliteFile,
    wait::eventually,
};
use sqlx::{Postgres, Sqlite};

use crate::{
    on_both,
    order_service::{Database, OrderService},
};

on_both! {
    an_event_and_what_it_changes_are_one_commit
    a_transaction_with_an_unknown_outcome_is_committed
}

fn timeout_is_unknown(response: &Parts) -> Verdict {
    match response.status {
        StatusCode::GATEWAY_TIMEOUT => Verdict::OutcomeUnknown,
        status if status.is_success() => Verdict::Store,
        _ => Verdict::Release,
    }
}

macro_rules! handlers {
    ($module:ident, $db:ident) => {
        mod $module {
            use super::*;

            #[idempotent(key = event.0, subject = "provider", transaction)]
            async fn webhook(mut tx: Tx<$db>, Json(event): Json<(String, bool)>) -> StatusCode {
                let insert = sqlx::query("INSERT INTO orders (item) VALUES ('event')");
                insert.execute(&mut *tx).await.unwrap();
                if event.1 {
                    StatusCode::OK
                } else {
                    StatusCode::BAD_REQUEST
                }
            }

            #[idempotent(transaction, verdict = timeout_is_unknown)]
            async fn pay(mut tx: Tx<$db>) -> StatusCode {
                let insert = sqlx::query("INSERT INTO orders (item) VALUES ('payment')");
                insert.execute(&mut *tx).await.unwrap();
                StatusCode::GATEWAY_TIMEOUT
            }

            pub(super) fn app() -> Router {
                Router::new()
                    .route("/webhook", on_post(webhook))
                    .route("/pay", on_post(pay))
            }
        }
    };
}
handlers!(in_postgres, Postgres);
handlers!(in_sqlite, Sqlite);

fn app(service: &OrderService) -> Router {
    let app = match service.database {
        Database::Postgres(_) => in_postgres::app().route("/killed", on_post(killed)),
        Database::Sqlite(_) => in_sqlite::app(),
    };
    app.layer(Extension(service.runtime.clone()))
}

async fn deliver(app: &Router, event: &'static str) -> Reply {
    let request = post("/webhook").header("content-type", "application/json");
    send(app, request.body(event.into()).unwrap()).await
}

async fn an_event_and_what_it_changes_are_one_commit(service: OrderService) {
    let app = app(&service);
    assert_eq!(deliver(&app, r#"["evt_1",false]"#).await.status, 400);
    assert_eq!(service.rows("event").await, 0);
    deliver(&app, r#"["evt_1",true]"#).await.assert_fresh(200);
    deliver(&app, r#"["evt_1",false]"#)
        .await
        .assert_replayed(200);
    assert_eq!(service.rows("event").await, 1);
}

async fn a_transaction_with_an_unknown_outcome_is_committed(service: OrderService) {
    let app = app(&service);
    send(&app, keyed("/pay", "k", "")).await.assert_fresh(504);
    let again = send(&app, keyed("/pay", "k", "")).await;
    assert_eq!(
        (again.problem(), service.rows("payment").await),
        ("urn:idempotency:outcome-unknown".into(), 1)
    );
    let find = async || {
        service
            .runtime
            .find_key(None, "POST /pay", "k")
            .await
            .unwrap()
    };
    assert_eq!(find().await, Some(KeyState::OutcomeUnknown));
    let id = service
        .runtime
        .operator()
        .id_of(None, "POST /pay", "k")
        .await
        .unwrap()
        .unwrap();
    let version = async || {
        service
            .runtime
            .operator()
            .journal(id)
            .await
            .unwrap()
            .unwrap()
            .version
    };
    eventually("the journal has a version", async || {
        version().await.is_some()
    })
    .await;
    let paid = Decision::step_result_json("{}");
    service
        .runtime
        .operator()
        .decide(id, version().await.unwrap(), paid)
        .await
        .unwrap();
    send(&app, keyed("/pay", "k", ""))
        .await
        .assert_replayed(200);
}

/// The payment may have been made, although the rows of the handler are lost.
#[tokio::test]
#[cfg(feature = "servers")]
async fn an_unknown_outcome_stays_if_the_transaction_cannot_commit() {
    let service = OrderService::postgres().await;
    for key in ["closed", "deferred"] {
        let request = || keyed("/killed", key, key);
        assert_eq!(send(&app(&service), request()).await.status, 504);
        let again = send(&app(&service), request()).await;
        assert_eq!(again.problem(), "urn:idempotency:outcome-unknown");
    }
}

#[idempotent(transaction, verdict = timeout_is_unknown)]
async fn killed(mut tx: Tx<Postgres>, how: String) -> StatusCode {
    let broken = match &*how {
        "closed" => "SELECT pg_terminate_backend(pg_backend_pid())",
        _ => {
            "CREATE TABLE a (id int UNIQUE DEFERRABLE INITIALLY DEFERRED); INSERT INTO a VALUES (1), (1)"
        }
    };
    drop(sqlx::raw_sql(broken).execute(&mut *tx).await);
    StatusCode::GATEWAY_TIMEOUT
}

/// The database is gone when the handler ends, so the outcome can only be stored later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg(feature = "servers")]
async fn an_unknown_outcome_is_stored_after_an_outage() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 2);
    let (service, proxy) = (OrderService::with_pool(pool).await, Arc::new(proxy));
    let app = Router::new()
        .route("/pay", on_post(pay_and_cut))
        .layer(Extension(Arc::clone(&proxy)))
        .layer(Extension(service.runtime.clone()));
    send(&app, keyed("/pay", "k", "")).await.assert_fresh(504);
    proxy.pass();
    while service
        .runtime
        .find_key(None, "POST /pay", "k")
        .await
        .ok()
        .flatten()
        .is_none()
    {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let again = send(&app, keyed("/pay", "k", "")).await;
    assert_eq!(again.problem(), "urn:idempotency:outcome-unknown");
}

#[idempotent(transaction, verdict = timeout_is_unknown)]
async fn pay_and_cut(_tx: Tx<Postgres>, Extension(proxy): Extension<Arc<Proxy>>) -> StatusCode {
    proxy.cut();
    StatusCode::GATEWAY_TIMEOUT
}

#[tokio::test]
#[cfg_attr(not(feature = "much-time"), ignore = "takes seconds")]
async fn a_handler_that_hangs_in_its_transaction_is_logged() {
    #[idempotent(transaction)]
    async fn hang(_tx: Tx<Sqlite>) {
        std::future::pending::<()>().await;
    }

    let (log, _guard) = Log::begin();
    let file = SqliteFile::new();
    SqliteStore::migrate(&file.pool()).await.unwrap();
    let store = SqliteStore::new(file.pool(), "tests").await.unwrap();
    let runtime = IdempotencyRuntime::builder(Caller::shared())
        .settings(Settings::default().lease(Duration::from_secs(1)))
        .store(store);
    let app = Router::new().route("/", on_post(hang));
    let app = app.layer(Extension(runtime.build().unwrap()));
    tokio::spawn(async move { send(&app, keyed("/", "k", "")).await });

    eventually("the handler is logged", async || {
        !log.with("still running").is_empty()
    })
    .await;
    assert!(log.with("still running")[0].contains("hang"));
}
