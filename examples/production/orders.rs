//! Creates an order and starts its receipt in one transaction, and shows the order to its customer.

use axum::{
    Json,
    extract::{Path, State},
    http::StatusCode,
};
use idempotent_runtime::{Tx, idempotent};
use serde::{Deserialize, Serialize};
use sqlx::{PgPool, Postgres};

use crate::{database::query_failed, login::Customer, receipt::SendReceipt};

#[derive(Deserialize)]
pub(crate) struct NewOrder {
    item: String,
}

#[derive(Serialize)]
pub(crate) struct Order {
    id: i64,
    cents: i64,
}

/// The price comes from the database, never from the client.
#[idempotent(transaction, required, subject = customer.id)]
pub(crate) async fn create(
    customer: Customer,
    mut tx: Tx<Postgres>,
    Json(order): Json<NewOrder>,
) -> Result<(StatusCode, Json<Order>), StatusCode> {
    // PostgreSQL rejects a NUL in text.
    if order.item.contains('\0') {
        return Err(StatusCode::NOT_FOUND);
    }
    let row = sqlx::query_as(
        "INSERT INTO orders (customer, item, cents)
         SELECT $1, item, cents FROM products WHERE item = $2
         RETURNING id, cents",
    )
    .bind(customer.id)
    .bind(order.item)
    .fetch_optional(&mut *tx)
    .await
    .map_err(query_failed)?;
    let (id, cents) = row.ok_or(StatusCode::NOT_FOUND)?;
    tx.start(SendReceipt {
        customer: customer.id,
        order: id,
    });
    Ok((StatusCode::CREATED, Json(Order { id, cents })))
}

pub(crate) async fn show(
    customer: Customer,
    State(pool): State<PgPool>,
    Path(id): Path<i64>,
) -> Result<Json<Order>, StatusCode> {
    let row = sqlx::query_scalar("SELECT cents FROM orders WHERE id = $1 AND customer = $2")
        .bind(id)
        .bind(customer.id)
        .fetch_optional(&pool)
        .await
        .map_err(query_failed)?;
    let cents = row.ok_or(StatusCode::NOT_FOUND)?;
    Ok(Json(Order { id, cents }))
}
