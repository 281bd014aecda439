//! A shop whose Diesel queries commit together with the record of the response.
//!
//! Run it with an empty database:
//! `DATABASE_URL=postgres://USER@HOST/DATABASE cargo run -p diesel-orders`.

#[cfg(test)]
mod tests;
mod schema;

use axum::{BoxError, Extension, Json, Router, http::StatusCode, routing::post};
use diesel::{ExpressionMethods as _, Insertable, QueryDsl as _, Queryable};
use diesel_async::RunQueryDsl as _;
use diesel_orders::bridge::DieselTx;
use idempotent_runtime::{
    Caller, IdempotencyRuntime, PostgresStore, Tx, idempotent,
    sqlx::{Executor as _, Postgres},
};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

use crate::schema::{orders, stock};

#[derive(Deserialize, Insertable)]
#[diesel(table_name = orders)]
struct NewOrder {
    item: String,
    note: Option<String>,
}

#[derive(Serialize, Queryable)]
struct Order {
    id: i64,
    item: String,
    note: Option<String>,
}

#[idempotent(transaction)]
async fn create_order(
    mut tx: Tx<Postgres>,
    Json(new): Json<NewOrder>,
) -> Result<(StatusCode, Json<Order>), StatusCode> {
    let db = &mut DieselTx::new(&mut tx);
    let internal_error = |error| {
        tracing::error!(%error, "a query has failed, so the order is rolled back");
        StatusCode::INTERNAL_SERVER_ERROR
    };
    let order = diesel::insert_into(orders::table)
        .values(&new)
        .get_result(db)
        .await
        .map_err(internal_error)?;
    let reserved = diesel::update(stock::table.find(&new.item))
        .filter(stock::quantity.gt(0))
        .set(stock::quantity.eq(stock::quantity - 1))
        .execute(db)
        .await
        .map_err(internal_error)?;
    if reserved == 0 {
        return Err(StatusCode::CONFLICT); // rolls the order back
    }
    Ok((StatusCode::CREATED, Json(order)))
}

async fn app(url: &str) -> Result<Router, BoxError> {
    let store = PostgresStore::connect(url, "diesel-orders").await?;
    store.pool().execute(include_str!("schema.sql")).await?;
    let runtime = IdempotencyRuntime::builder(Caller::shared())
        // This example has no authentication. A real service needs `Caller::subject()`.
        .store(store)
        .build()?;
    Ok(Router::new()
        .route("/orders", post(create_order))
        .layer(Extension(runtime)))
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt::init();
    let url = std::env::var("DATABASE_URL")
        .map_err(|_| "set `DATABASE_URL` to the URL of an empty PostgreSQL database")?;
    let app = app(&url).await?;
    let listener = TcpListener::bind("127.0.0.1:3000").await?;
    tracing::info!(
        r#"send this twice: curl -i http://127.0.0.1:3000/orders -H 'Idempotency-Key: "order-1"' --json '{{"item":"tea"}}'"#
    );
    Ok(axum::serve(listener, app).await?)
}
