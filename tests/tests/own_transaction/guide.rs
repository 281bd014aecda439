//! The handler of the guide, which uses sqlx 0.8.

use axum::{Router, routing::post};
use idempotent_tests::{
    http::{keyed, send},
    postgres::{PostgresDatabase, steal_claims_on_insert},
};
use sqlx08 as sqlx;

use crate::shop::Shop;

// The guide shows the imports from here on.
use axum::{body::Body, extract::Request};
use idempotent_runtime::testing::assert_atomic;

use axum::{BoxError, Extension, Json, extract::State, http::StatusCode};
use idempotent_runtime::{IdempotencyContext, PreparedRecord, idempotent};
use sqlx::PgPool;

#[idempotent(own_transaction, subject = user.id)]
async fn create_order(
    State(pool): State<PgPool>,
    Extension(user): Extension<User>,
    context: IdempotencyContext,
    Json(item): Json<String>,
) -> Result<PreparedRecord, StatusCode> {
    let placed = place_order(&pool, &context, user.id, &item).await;
    placed.map_err(|error| {
        tracing::error!(%error, "an order has failed");
        StatusCode::INTERNAL_SERVER_ERROR
    })
}

async fn place_order(
    pool: &PgPool,
    context: &IdempotencyContext,
    buyer: i64,
    item: &str,
) -> Result<PreparedRecord, BoxError> {
    let mut tx = pool.begin().await?;
    let insert = "INSERT INTO orders (buyer, item) VALUES ($1, $2) RETURNING id";
    let id: i64 = sqlx::query_scalar(insert)
        .bind(buyer)
        .bind(item)
        .fetch_one(&mut *tx)
        .await?;

    // The last statement of the transaction stores the response.
    let record = context.prepare_record((StatusCode::CREATED, Json(id)))?;
    sqlx::query(record.sql())
        .bind(record.value())
        .execute(&mut *tx)
        .await?;
    tx.commit().await?;
    Ok(record)
}

async fn app_on_new_database() -> (Router, PostgresDatabase) {
    let shop = Shop::new().await;
    shop.execute("ALTER TABLE orders ADD buyer bigint").await;
    let app = Router::new()
        .route("/orders", post(create_order))
        .layer(Extension(User { id: 1 }))
        .layer(Extension(shop.runtime().await))
        .with_state(PgPool::connect_lazy(shop.database.url()).unwrap());
    (app, shop.database)
}

#[derive(Clone)]
struct User {
    id: i64,
}

#[tokio::test]
async fn an_order_commits_together_with_its_response() {
    let (app, database) = app_on_new_database().await;
    let request = Request::post("/orders")
        .header("Idempotency-Key", "order-1")
        .header("Content-Type", "application/json")
        .body(Body::from(r#""tea""#))
        .unwrap();

    let response = assert_atomic(database.url(), app, request).await;
    assert_eq!(response.status(), StatusCode::CREATED);
}

#[tokio::test]
async fn sqlx_0_8_commits_only_with_its_claim() {
    let (app, database) = app_on_new_database().await;
    let order = async |key| send(&app, keyed("/orders", key, r#""tea""#)).await;
    order("k").await.assert_fresh(201);
    order("k").await.assert_replayed(201);
    steal_claims_on_insert(&database, "orders").await;
    order("lost").await.assert_fresh(500);
    let ids = ::sqlx::query_scalar::<_, i64>("SELECT id FROM orders");
    assert_eq!(ids.fetch_all(&database.pool(1)).await.unwrap(), [1]);
}
