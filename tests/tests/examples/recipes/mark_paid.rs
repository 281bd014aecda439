//! The guide's handler for a webhook that can arrive before its order is committed, or belong to
//! another installation.

use std::collections::HashMap;

use axum::{
    Extension, Json, Router,
    extract::{FromRequest, Request, State, rejection::JsonRejection},
    http::StatusCode,
    routing::post,
};
use idempotent_runtime::{Caller, IdempotencyRuntime, SqliteStore, Tx, idempotent};
use idempotent_tests::http::{Reply, keyed, send};
use serde::Deserialize;
use serde_json::{Value, json};
use sqlx::{Executor as _, Sqlite, SqlitePool};

/// Stands for the extractor of the example `webhooks`, whose tests check the signature.
impl<S: Send + Sync> FromRequest<S> for Event {
    type Rejection = JsonRejection;

    async fn from_request(request: Request, state: &S) -> Result<Self, JsonRejection> {
        Ok(Json::from_request(request, state).await?.0)
    }
}

#[derive(Deserialize)]
struct Event {
    id: String,
    r#type: String,
    /// Each type has another kind of object, so only the handler parses it.
    #[serde(default)]
    data: Value,
}

#[derive(Deserialize)]
struct PaymentIntent {
    amount_received: i64,
    currency: String,
    metadata: HashMap<String, String>,
}

#[idempotent(transaction, key = event.id, subject = "webhook:stripe")]
async fn mark_paid(
    State(namespace): State<String>,
    mut tx: Tx<Sqlite>,
    event: Event,
) -> Result<(), StatusCode> {
    if event.r#type != "payment_intent.succeeded" {
        return Ok(());
    }
    let payment = PaymentIntent::deserialize(&event.data["object"]).map_err(|error| {
        tracing::error!(event.id, %error, "unreadable payment: check the API version");
        StatusCode::SERVICE_UNAVAILABLE
    })?;
    // Stripe reports all payments of the account, and other installations have the same order ids.
    if payment.metadata.get("installation") != Some(&namespace) {
        tracing::info!(event.id, "ignored a payment of another installation");
        return Ok(());
    }
    let order = payment.metadata.get("order").map_or("", String::as_str);
    let order: i64 = order.parse().map_err(|error| {
        tracing::error!(event.id, %error, "the order id is not a number: check the checkout");
        StatusCode::SERVICE_UNAVAILABLE
    })?;
    let failed = |error: sqlx::Error| {
        tracing::warn!(order, %error, "the provider must resend this event");
        StatusCode::SERVICE_UNAVAILABLE
    };
    // Fails if the order is missing. This check comes first, because an order that commits
    // between an update and a later check would stay unpaid.
    let select = sqlx::query_as("SELECT amount, currency FROM orders WHERE id = $1").bind(order);
    let price: (i64, String) = select.fetch_one(&mut *tx).await.map_err(failed)?;

    // Stripe uses the smallest unit and a lowercase currency, such as `(500, "eur")`.
    let received = (payment.amount_received, payment.currency);
    if received != price {
        tracing::error!(order, ?price, ?received, "wrong payment: check the order");
        // If the mistake is yours, a resend pays the order after your fix.
        return Err(StatusCode::SERVICE_UNAVAILABLE);
    }

    // An order that is already paid updates no row, and gets its 200 too.
    let update = sqlx::query("UPDATE orders SET paid = 1 WHERE id = $1 AND paid = 0").bind(order);
    let updated = update.execute(&mut *tx).await.map_err(failed)?;
    if updated.rows_affected() == 0 {
        tracing::warn!(order, "already paid: check for a second payment");
    }
    Ok(())
}

struct Shop {
    app: Router,
    pool: SqlitePool,
}

impl Shop {
    async fn new() -> Self {
        let store = SqliteStore::connect("sqlite::memory:", "tests")
            .await
            .unwrap();
        let pool = store.pool().clone();
        pool.execute("CREATE TABLE orders (id INTEGER, amount, currency, paid)")
            .await
            .unwrap();
        let runtime = IdempotencyRuntime::builder(Caller::subject()).store(store);
        let app = Router::new().route("/", post(mark_paid).with_state("shop-eu".to_owned()));
        let app = app.layer(Extension(runtime.build().unwrap()));
        Self { app, pool }
    }

    async fn add_order(&self, order: i64) {
        let insert = sqlx::query("INSERT INTO orders VALUES ($1, 500, 'eur', 0)").bind(order);
        insert.execute(&self.pool).await.unwrap();
    }

    async fn deliver(&self, event: &Value) -> Reply {
        send(&self.app, keyed("/", "unused", event.to_string())).await
    }

    async fn paid_orders(&self) -> usize {
        let paid = self.pool.fetch_all("SELECT id FROM orders WHERE paid = 1");
        paid.await.unwrap().len()
    }
}

/// An event in the shape of <https://docs.stripe.com/api/events/object>.
fn event(id: &str, r#type: &str, object: &Value) -> Value {
    json!({
        "id": id,
        "object": "event",
        "api_version": "2024-06-20",
        "created": 1_700_000_000,
        "data": { "object": object },
        "livemode": false,
        "pending_webhooks": 1,
        "request": { "id": null, "idempotency_key": null },
        "type": r#type,
    })
}

fn full_payment(event_id: &str, order: Option<i64>) -> Value {
    let metadata = match order {
        Some(order) => json!({ "installation": "shop-eu", "order": order.to_string() }),
        None => json!({}),
    };
    let intent = json!({
        "id": "pi_1",
        "object": "payment_intent",
        "amount": 500,
        "amount_received": 500,
        "currency": "eur",
        "customer": null,
        "metadata": metadata,
        "status": "succeeded",
    });
    event(event_id, "payment_intent.succeeded", &intent)
}

#[tokio::test]
async fn a_resent_event_pays_an_order_that_was_committed_after_the_first_delivery() {
    let shop = Shop::new().await;
    for order in 0..10 {
        let payment = full_payment(&format!("evt_{order}"), Some(order));
        shop.deliver(&payment).await.assert_fresh(503);
        shop.add_order(order).await;
        shop.deliver(&payment).await.assert_fresh(200);
    }
    assert_eq!(shop.paid_orders().await, 10);

    let already_paid = full_payment("already-paid", Some(0));
    shop.deliver(&already_paid).await.assert_fresh(200);
    let other_service = full_payment("other-service", None);
    shop.deliver(&other_service).await.assert_fresh(200);
}

async fn assert_pays_no_order(status: u16, change: impl FnOnce(&mut Value)) {
    let shop = Shop::new().await;
    shop.add_order(1).await;
    let mut payment = full_payment("evt_1", Some(1));
    change(&mut payment);
    shop.deliver(&payment).await.assert_fresh(status);
    assert_eq!(shop.paid_orders().await, 0);

    let later_payment = full_payment("evt_2", Some(1));
    shop.deliver(&later_payment).await.assert_fresh(200);
    assert_eq!(shop.paid_orders().await, 1);
}

#[tokio::test]
async fn events_with_other_kinds_of_object_are_ignored() {
    let shop = Shop::new().await;
    let customer = json!({ "id": "cus_1", "object": "customer", "currency": null, "metadata": {} });
    let charge = json!({ "id": "ch_1", "object": "charge", "amount": 500, "currency": "eur" });
    let balance =
        json!({ "object": "balance", "available": [{ "amount": 500, "currency": "eur" }] });
    for event in [
        event("evt_1", "customer.created", &customer),
        event("evt_2", "charge.succeeded", &charge),
        event("evt_3", "balance.available", &balance),
    ] {
        shop.deliver(&event).await.assert_fresh(200);
    }
}

#[tokio::test]
async fn an_unreadable_payment_is_sent_again() {
    assert_pays_no_order(503, |event| event["data"]["object"] = json!({})).await;
}

/// SQLite would take this string for the number 1.
#[tokio::test]
async fn an_order_id_that_is_no_integer_pays_no_order() {
    assert_pays_no_order(503, |event| {
        event["data"]["object"]["metadata"]["order"] = "1.0".into();
    })
    .await;
}

#[tokio::test]
async fn a_payment_of_another_installation_pays_no_order() {
    for metadata in [
        json!({ "installation": "shop-us", "order": "1" }),
        json!({ "installation": "shop-us", "order": "not a number" }),
        json!({ "order": "1" }),
    ] {
        assert_pays_no_order(200, |event| event["data"]["object"]["metadata"] = metadata).await;
    }
}

#[tokio::test]
async fn a_pending_payment_pays_no_order() {
    let pending = "payment_intent.processing";
    assert_pays_no_order(200, |payment| payment["type"] = pending.into()).await;
}

#[tokio::test]
async fn a_smaller_amount_pays_no_order() {
    assert_pays_no_order(503, |event| {
        event["data"]["object"]["amount_received"] = 50.into();
    })
    .await;
}

#[tokio::test]
async fn another_currency_pays_no_order() {
    assert_pays_no_order(503, |event| {
        event["data"]["object"]["currency"] = "jpy".into();
    })
    .await;
}

#[tokio::test]
async fn a_resent_event_pays_an_order_whose_price_was_corrected() {
    let shop = Shop::new().await;
    let insert = "INSERT INTO orders VALUES (1, 500, 'EUR', 0)";
    shop.pool.execute(insert).await.unwrap();
    let payment = full_payment("evt_1", Some(1));
    shop.deliver(&payment).await;

    let correction = "UPDATE orders SET currency = 'eur'";
    shop.pool.execute(correction).await.unwrap();
    shop.deliver(&payment).await.assert_fresh(200);
    assert_eq!(shop.paid_orders().await, 1);
}
