//! The option `key`, steps and unknown outcomes in a handler with a transaction.

use std::{sync::Arc, time::Duration};

use axum::{
    Extension, Json, Router,
    http::{StatusCode, response::Parts},
    response::IntoResponse,
    routing::post as on_post,
};
use idempotent_runtime::{
    Caller, IdempotencyContext, IdempotencyRuntime, KeyState, PostgresStore, Resolution,
    SqliteStore, StepError, Tx, Verdict, idempotent,
};
use idempotent_tests::{
    http::{Reply, Runs, keyed, post, send},
    postgres::{PostgresDatabase, proxied},
    proxy::Proxy,
};
use sqlx::{Postgres, Sqlite};

use crate::{
    on_both,
    shop::{Database, Shop},
};

on_both! {
    an_event_and_what_it_changes_are_one_commit
    a_transaction_with_an_unknown_outcome_is_committed
}

fn timeout_is_unknown(response: &Parts) -> Verdict {
    match response.status {
        StatusCode::GATEWAY_TIMEOUT => Verdict::Withhold,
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

            /// Fails at its first run, after the step.
            #[idempotent(transaction)]
            async fn in_steps(
                context: IdempotencyContext,
                Extension(runs): Extension<Runs>,
                mut tx: Tx<$db>,
                _body: String,
            ) -> Result<impl IntoResponse, StepError<&'static str>> {
                let insert = sqlx::query("INSERT INTO orders (item) VALUES ('step')");
                insert.execute(&mut *tx).await.unwrap();
                let run = context
                    .step("charge", async |_| Ok::<_, &str>(runs.add()))
                    .await?;
                if runs.add() == 2 {
                    Err(StepError::Failed("later"))
                } else {
                    Ok(run.to_string())
                }
            }

            pub(super) fn app(runs: &Runs) -> Router {
                Router::new()
                    .route("/webhook", on_post(webhook))
                    .route("/pay", on_post(pay))
                    .route("/steps", on_post(in_steps))
                    .layer(Extension(runs.clone()))
            }
        }
    };
}
handlers!(in_postgres, Postgres);
handlers!(in_sqlite, Sqlite);

fn app(shop: &Shop) -> Router {
    let app = match shop.database {
        Database::Postgres(_) => in_postgres::app(&shop.runs).route("/killed", on_post(killed)),
        Database::Sqlite(_) => in_sqlite::app(&shop.runs),
    };
    app.layer(Extension(shop.runtime.clone()))
}

async fn deliver(app: &Router, event: &'static str) -> Reply {
    let request = post("/webhook").header("content-type", "application/json");
    send(app, request.body(event.into()).unwrap()).await
}

async fn an_event_and_what_it_changes_are_one_commit(shop: Shop) {
    let app = app(&shop);
    assert_eq!(deliver(&app, r#"["evt_1",false]"#).await.status, 400);
    assert_eq!(shop.rows("event").await, 0);
    assert_eq!(
        deliver(&app, r#"["evt_1",true]"#).await.outcome(),
        (200, false)
    );
    assert_eq!(
        deliver(&app, r#"["evt_1",false]"#).await.outcome(),
        (200, true)
    );
    assert_eq!(shop.rows("event").await, 1);
}

async fn a_transaction_with_an_unknown_outcome_is_committed(shop: Shop) {
    let app = app(&shop);
    assert_eq!(
        send(&app, keyed("/pay", "k", "")).await.outcome(),
        (504, false)
    );
    let again = send(&app, keyed("/pay", "k", "")).await;
    assert_eq!(
        (again.problem(), shop.rows("payment").await),
        ("urn:idempotency:outcome-unknown".into(), 1)
    );
    let find = async || shop.runtime.find(None, "POST /pay", "k").await.unwrap();
    assert!(matches!(find().await, Some(KeyState::OutcomeUnknown(_))));
    let paid = Resolution::Succeeded(StatusCode::OK, "{}".into());
    assert!(
        shop.runtime
            .resolve(None, "POST /pay", "k", paid)
            .await
            .unwrap()
    );
    assert_eq!(
        send(&app, keyed("/pay", "k", "")).await.outcome(),
        (200, true)
    );
}

/// The payment may have been made, although the rows of the handler are lost.
#[tokio::test]
async fn an_unknown_outcome_stays_if_the_transaction_cannot_commit() {
    let shop = Shop::postgres().await;
    for key in ["closed", "deferred"] {
        let request = || keyed("/killed", key, key);
        assert_eq!(send(&app(&shop), request()).await.status, 504);
        let again = send(&app(&shop), request()).await;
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
async fn an_unknown_outcome_is_stored_after_an_outage() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 2);
    let (shop, proxy) = (Shop::with_pool(pool).await, Arc::new(proxy));
    let app = Router::new()
        .route("/pay", on_post(pay_and_cut))
        .layer(Extension(Arc::clone(&proxy)))
        .layer(Extension(shop.runtime.clone()));
    assert_eq!(
        send(&app, keyed("/pay", "k", "")).await.outcome(),
        (504, false)
    );
    proxy.pass();
    while shop
        .runtime
        .find(None, "POST /pay", "k")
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

/// The transaction is rolled back, but the result of the step stays.
#[tokio::test]
async fn steps_survive_a_rollback_in_postgres() {
    let shop = Shop::postgres().await;
    let app = app(&shop);
    let failed = send(&app, keyed("/steps", "k", "tea")).await;
    assert_eq!((failed.status.as_u16(), shop.rows("step").await), (502, 0));
    assert_eq!(send(&app, keyed("/steps", "k", "milk")).await.status, 422);
    let done = send(&app, keyed("/steps", "k", "tea")).await;
    assert_eq!((done.outcome(), &*done.text()), ((200, false), "1"));
    assert_eq!(shop.rows("step").await, 1);
}

#[tokio::test]
async fn steps_and_transactions_may_use_different_databases() {
    let (shop, records) = (Shop::postgres().await, Shop::sqlite().await);
    let (Database::Postgres(orders), Database::Sqlite(records)) =
        (&shop.database, &records.database)
    else {
        unreachable!()
    };
    let runtime = IdempotencyRuntime::builder()
        .caller(Caller::shared())
        .store(SqliteStore::new(records.clone(), "records").await.unwrap())
        .transactions(PostgresStore::new(orders.clone(), "orders").await.unwrap());
    let app = in_postgres::app(&shop.runs).layer(Extension(runtime.build().unwrap()));
    for outcome in [502, 200] {
        assert_eq!(
            send(&app, keyed("/steps", "k", "tea")).await.status,
            outcome
        );
    }
}

#[tokio::test]
async fn a_step_beside_a_transaction_of_sqlite_is_an_error() {
    let shop = Shop::sqlite().await;
    let refused = send(&app(&shop), keyed("/steps", "k", "tea")).await;
    assert_eq!(
        (
            refused.status.as_u16(),
            shop.rows("step").await,
            shop.runs.count()
        ),
        (500, 0, 0)
    );
}
