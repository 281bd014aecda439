//! The handler: a payment in three steps.

use axum::{
    Extension, Json, Router,
    extract::State,
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::post,
};
use idempotent_runtime::{
    IdempotencyRuntime, StepError, Steps, Subject, Tx, idempotent,
    messages::{Message, Outbox},
};
use serde::{Deserialize, Serialize};
use sqlx::{Sqlite, SqlitePool};

use crate::provider::{Charge, KEY_LIFETIME, Provider};

#[derive(Clone)]
pub(crate) struct Shop {
    pub(crate) pool: SqlitePool,
    pub(crate) runtime: IdempotencyRuntime,
    pub(crate) outbox: Outbox<Sqlite>,
    pub(crate) provider: Provider,
}

pub(crate) type CartId = i64;

#[derive(Serialize, Deserialize)]
struct Order {
    id: i64,
    customer: String,
    total: i64,
}

pub(crate) fn router(shop: Shop) -> Router {
    Router::new()
        .route("/payments", post(pay))
        .layer(Extension(shop.runtime.clone()))
        .with_state(shop)
}

#[idempotent]
async fn pay(
    State(shop): State<Shop>,
    Extension(customer): Extension<Subject>,
    mut steps: Steps,
    Json(cart): Json<CartId>,
) -> Result<Response, StepError> {
    // The order copies the total, so a retry charges the same amount even if the cart has changed.
    let order = steps
        .transaction("create-order", &cart, async |tx| {
            create_order(tx, &customer, cart).await
        })
        .await?;
    let Some(order) = order else {
        // After a step, only a 2xx and a 402 are final without this call.
        steps.finish();
        return Ok(StatusCode::NOT_FOUND.into_response());
    };
    steps.reference(format!("order {}", order.id));

    let charge = steps
        .call("charge", &order, |key| {
            shop.provider.charge(key, &order.customer, order.total)
        })
        .key_lifetime(KEY_LIFETIME)
        .await?;
    let Charge::Paid(charge_id) = charge else {
        return Ok(StatusCode::PAYMENT_REQUIRED.into_response());
    };

    steps
        .transaction("mark-paid", &charge_id, async |tx| {
            mark_paid(tx, order.id, &charge_id).await?;
            shop.outbox.send(tx, &receipt(&order)).await
        })
        .await?;
    Ok((StatusCode::CREATED, Json(order)).into_response())
}

/// Returns `None` if the customer has no such cart. An `Err` would mean "try again later".
async fn create_order(
    tx: &mut Tx<Sqlite>,
    customer: &Subject,
    cart: CartId,
) -> sqlx::Result<Option<Order>> {
    let row = sqlx::query_as(
        "INSERT INTO orders (customer, total)
         SELECT customer, total FROM carts WHERE id = $1 AND customer = $2
         RETURNING id, customer, total",
    )
    .bind(cart)
    .bind(customer.as_str())
    .fetch_optional(&mut **tx)
    .await?;
    Ok(row.map(|(id, customer, total)| Order {
        id,
        customer,
        total,
    }))
}

async fn mark_paid(tx: &mut Tx<Sqlite>, order_id: i64, charge_id: &str) -> sqlx::Result<()> {
    sqlx::query("UPDATE orders SET charge_id = $1 WHERE id = $2")
        .bind(charge_id)
        .bind(order_id)
        .execute(&mut **tx)
        .await?;
    Ok(())
}

fn receipt(order: &Order) -> Message {
    let id = format!("receipt-{}", order.id);
    Message::new(id, "order.paid", order.id.to_string()).ordered_by(&order.customer)
}
