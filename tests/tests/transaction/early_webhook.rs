//! The guide's handler for a webhook that can arrive before its order is committed.

use axum::{Extension, Json, Router, extract::FromRequest, http::StatusCode, routing::post};
use idempotent_runtime::{Caller, IdempotencyRuntime, SqliteStore, Tx, idempotent};
use idempotent_tests::http::{keyed, send};
use serde::Deserialize;
use serde_json::json;
use sqlx::{Executor as _, Sqlite};

/// Stands for the extractor that verifies the signature.
#[derive(Deserialize, FromRequest)]
#[from_request(via(Json))]
struct Payment {
    event_id: String,
    order: Option<i64>,
}

#[idempotent(transaction, key = payment.event_id, subject = "webhook:stripe")]
async fn mark_paid(mut tx: Tx<Sqlite>, payment: Payment) -> Result<(), StatusCode> {
    let Some(order) = payment.order else {
        // This payment belongs to another service.
        return Ok(());
    };
    let failed = |error: sqlx::Error| {
        tracing::warn!(order, %error, "the provider must resend this event");
        StatusCode::SERVICE_UNAVAILABLE
    };
    // Fails if the order is missing. This check comes first, because an order that commits
    // between an update and a later check would stay unpaid.
    let select = sqlx::query("SELECT 1 FROM orders WHERE id = $1").bind(order);
    select.fetch_one(&mut *tx).await.map_err(failed)?;

    // Check here that the payment has succeeded, and has the amount and currency of this order.
    // The order must not change after its checkout has begun. Otherwise it can ship unpaid.

    // An order that is already paid updates no row, and gets its 200 too.
    let update = sqlx::query("UPDATE orders SET paid = 1 WHERE id = $1 AND paid = 0").bind(order);
    update.execute(&mut *tx).await.map_err(failed)?;
    Ok(())
}

#[tokio::test]
async fn a_resent_event_pays_an_order_that_was_committed_after_the_first_delivery() {
    let store = SqliteStore::connect("sqlite::memory:", "tests")
        .await
        .unwrap();
    let pool = store.pool().clone();
    pool.execute("CREATE TABLE orders (id, paid)")
        .await
        .unwrap();
    let runtime = IdempotencyRuntime::builder(Caller::subject()).store(store);
    let app = Router::new().route("/", post(mark_paid));
    let app = app.layer(Extension(runtime.build().unwrap()));
    let deliver = async |event_id: &str, order: Option<i64>| {
        let payment = json!({ "event_id": event_id, "order": order });
        send(&app, keyed("/", "unused", payment.to_string())).await
    };

    for order in 0..10 {
        let event_id = format!("evt_{order}");
        deliver(&event_id, Some(order)).await.assert_fresh(503);
        let insert = sqlx::query("INSERT INTO orders VALUES ($1, 0)").bind(order);
        insert.execute(&pool).await.unwrap();
        deliver(&event_id, Some(order)).await.assert_fresh(200);
    }
    let paid = pool.fetch_all("SELECT id FROM orders WHERE paid = 1").await;
    assert_eq!(paid.unwrap().len(), 10);
    deliver("already-paid", Some(0)).await.assert_fresh(200);
    deliver("other-service", None).await.assert_fresh(200);
}
