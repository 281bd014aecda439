//! A customer reads their own orders. The page polls these routes.

use axum::{
    Json,
    extract::{Path, State},
    http::{StatusCode, header},
    response::IntoResponse,
};
use serde::Serialize;
use serde_json::json;

use crate::{database::query_failed, login::Customer, shop::Shop, stripe::Status};

/// Each request for a client secret is a read at Stripe, whose rate limit all customers share.
const MAX_SECRET_REQUESTS_PER_ORDER: i64 = 20;

#[derive(Serialize)]
pub(crate) struct OrderStatus {
    id: i64,
    item: String,
    cents: i64,
    refunded_cents: i64,
    state: String,
}

pub(crate) async fn list(
    customer: Customer,
    State(shop): State<Shop>,
) -> Result<Json<Vec<OrderStatus>>, StatusCode> {
    newest_orders(&shop, &customer, None).await.map(Json)
}

pub(crate) async fn show(
    customer: Customer,
    State(shop): State<Shop>,
    Path(id): Path<i64>,
) -> Result<Json<OrderStatus>, StatusCode> {
    let order = newest_orders(&shop, &customer, Some(id)).await?.pop();
    order.map(Json).ok_or(StatusCode::NOT_FOUND)
}

/// Stripe.js needs the client secret for 3-D Secure. Results of steps and final responses are
/// stored, so the secret is in neither, and this route fetches it.
pub(crate) async fn client_secret(
    customer: Customer,
    State(shop): State<Shop>,
    Path(id): Path<i64>,
) -> Result<impl IntoResponse, StatusCode> {
    let row: Option<(String, i64)> = sqlx::query_as(
        "UPDATE orders SET secret_requests = secret_requests + 1
         WHERE id = $1 AND customer = $2 AND state = 'authenticating'
         RETURNING payment_intent, secret_requests",
    )
    .bind(id)
    .bind(customer.id)
    .fetch_optional(&shop.pool)
    .await
    .map_err(query_failed)?;
    let (intent, requests) = row.ok_or(StatusCode::NOT_FOUND)?;
    if requests > MAX_SECRET_REQUESTS_PER_ORDER {
        return Err(StatusCode::TOO_MANY_REQUESTS);
    }
    let intent = shop.stripe.read(&intent).await.map_err(|error| {
        tracing::warn!(%error, "a payment cannot be read");
        StatusCode::BAD_GATEWAY
    })?;
    if intent.status != Status::RequiresAction {
        return Err(StatusCode::NOT_FOUND);
    }
    let body = Json(json!({ "client_secret": intent.client_secret }));
    Ok(([(header::CACHE_CONTROL, "no-store")], body))
}

async fn newest_orders(
    shop: &Shop,
    customer: &Customer,
    only_id: Option<i64>,
) -> Result<Vec<OrderStatus>, StatusCode> {
    let rows = sqlx::query_as(
        "SELECT id, item, cents, refunded_cents, state FROM orders
         WHERE customer = $1 AND ($2 IS NULL OR id = $2) ORDER BY id DESC LIMIT 20",
    )
    .bind(customer.id)
    .bind(only_id)
    .fetch_all(&shop.pool)
    .await
    .map_err(query_failed)?;
    let to_status = |(id, item, cents, refunded_cents, state)| OrderStatus {
        id,
        item,
        cents,
        refunded_cents,
        state,
    };
    Ok(rows.into_iter().map(to_status).collect())
}
