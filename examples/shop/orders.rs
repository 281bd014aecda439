//! The handler of `POST /orders`.

use std::error::Error;

use axum::{Extension, Json, Router, extract::State, http::StatusCode, routing::post};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, Tx, idempotent,
    messages::{Event, Outbox},
    store::SqlStore,
};
use serde::{Deserialize, Serialize};
use sqlx::Pool;

use crate::database::Database;

#[derive(Serialize, Deserialize)]
pub(crate) struct NewOrder {
    pub(crate) item: String,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Order {
    pub(crate) id: i64,
}

/// The event that billing receives for each order.
#[derive(Serialize, Deserialize)]
pub(crate) struct OrderPlaced {
    pub(crate) order: i64,
}

impl Event for OrderPlaced {
    const TYPE: &'static str = "shop-example.order-placed";
}

/// The order, the event and the record of the response are committed together, or none of them is.
#[idempotent(transaction, required)]
async fn create<DB: Database>(
    State(outbox): State<Outbox<DB>>,
    mut tx: Tx<DB>,
    Json(new): Json<NewOrder>,
) -> Result<(StatusCode, Json<Order>), (StatusCode, String)> {
    let failed = |error: Box<dyn Error>| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string());
    let id = DB::place_order(&mut tx, &new.item)
        .await
        .map_err(|error| failed(error.into()))?;
    let published = outbox.publish(&mut tx, &OrderPlaced { order: id }).await;
    published.map_err(|error| failed(error.into()))?;
    Ok((StatusCode::CREATED, Json(Order { id })))
}

pub(crate) async fn router<DB: Database>(
    pool: Pool<DB>,
    outbox: Outbox<DB>,
) -> Result<Router, idempotent_runtime::Error> {
    let runtime = IdempotencyRuntime::builder(Caller::shared())
        .store(SqlStore::new(pool, "shop-example").await?)
        .build()?;
    Ok(Router::new()
        .route("/orders", post(create::<DB>))
        .layer(Extension(runtime))
        .with_state(outbox))
}
