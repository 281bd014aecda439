//! The shop, on a real PostgreSQL server.

use axum::{Extension, Router};
use idempotent_runtime::{
    sqlx,
    testing::{assert_atomic, assert_idempotent},
};
use idempotent_tests::{
    http::{keyed, send},
    postgres::{PostgresDatabase, delay_new_tables, steal_claims_on_insert},
};

use crate::app;

const TEA: &str = r#"{"item":"tea"}"#;

/// Each test has a runtime of its own.
async fn start(database: &PostgresDatabase) -> Router {
    let (app, runtime) = app(database.url()).await.unwrap();
    app.layer(Extension(runtime))
}

async fn ordered_items(database: &PostgresDatabase) -> Vec<String> {
    let items = sqlx::query_scalar("SELECT item FROM orders");
    items.fetch_all(&database.pool(1)).await.unwrap()
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn duplicates_create_one_order() {
    let database = PostgresDatabase::new().await;
    let app = start(&database).await;
    assert_idempotent(app.clone(), keyed("/orders", "k", TEA)).await;
    let retry = send(&app, keyed("/orders", "k", TEA)).await;
    assert_eq!(retry.text(), r#"{"id":1,"item":"tea"}"#);
    assert_eq!(ordered_items(&database).await, ["tea"]);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn an_order_commits_together_with_its_response() {
    let database = PostgresDatabase::new().await;
    let app = start(&database).await;
    let response = assert_atomic(database.url(), app, keyed("/orders", "k", TEA)).await;
    assert_eq!(response.status(), 201);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_request_that_has_lost_its_claim_writes_nothing() {
    let database = PostgresDatabase::new().await;
    let app = start(&database).await;
    steal_claims_on_insert(&database, "orders").await;
    let failed = send(&app, keyed("/orders", "k", TEA)).await;
    failed.assert_fresh(500);
    assert_eq!(ordered_items(&database).await, [""; 0]);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn two_replicas_can_start_together_on_an_empty_database() {
    let database = PostgresDatabase::new().await;
    delay_new_tables(&database).await;
    drop(tokio::join!(start(&database), start(&database)));
}
