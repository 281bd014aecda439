//! The handler of the guide, which uses sqlx 0.8.

use axum::{BoxError, Extension, Json, Router, extract::State, http::StatusCode, routing::post};
use idempotent_runtime::{IdempotencyContext, PreparedRecord, idempotent};
use idempotent_tests::{
    http::{keyed, send},
    postgres::steal_claims_on_insert,
};
use sqlx08::{self as sqlx, PgPool};

use crate::shop::Shop;

#[derive(Clone)]
struct User {
    id: i64,
}

#[idempotent(subject = user.id, on_store_failure = "closed")]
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

#[tokio::test]
async fn sqlx_0_8_commits_only_with_its_claim() {
    let shop = Shop::new().await;
    shop.execute("ALTER TABLE orders ADD buyer bigint").await;
    let app = Router::new()
        .route("/", post(create_order))
        .layer(Extension(User { id: 1 }))
        .layer(Extension(shop.runtime().await))
        .with_state(PgPool::connect_lazy(shop.database.url()).unwrap());
    let order = async |key| send(&app, keyed("/", key, r#""tea""#)).await;
    order("k").await.assert_fresh(201);
    order("k").await.assert_replayed(201);
    steal_claims_on_insert(&shop.database, "orders").await;
    order("lost").await.assert_fresh(500);
    assert_eq!(shop.order_ids().await, [1]);
}
