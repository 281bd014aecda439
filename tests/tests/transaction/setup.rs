//! The store for transactions, and unit tests of handlers with a transaction.

use axum::http::StatusCode;
use idempotent_runtime::{
    Caller, ErrorKind, IdempotencyRuntime, SqliteStore, Tx, messages::Outbox, store::Table,
};
use idempotent_tests::{
    http::{
        Outcome::{Fresh, Replayed},
        Runs, send,
    },
    log::Log,
    sqlite::SqliteFile,
};

use crate::order_service::{
    Database, OrderService, called, order, with_records_in_memory, without_store,
};

#[tokio::test]
async fn records_can_be_in_another_store_than_transactions() {
    let service = OrderService::sqlite().await;
    let app = with_records_in_memory(&service).await;
    let outcomes = [
        send(&app, order("k", "tea", "succeed", 0)).await.outcome(),
        send(&app, order("k", "tea", "succeed", 0)).await.outcome(),
    ];
    assert_eq!(outcomes, [Fresh(201), Replayed(201)]);
    assert_eq!(service.rows("tea").await, 1);
}

#[tokio::test]
async fn without_a_store_for_transactions_the_log_says_what_to_add() {
    let service = OrderService::sqlite().await;
    let (log, _guard) = Log::begin();
    let reply = send(&without_store(&service), order("k", "tea", "succeed", 0)).await;
    assert_eq!(reply.problem(), "urn:idempotency:misconfigured");
    let errors = log.with("ERROR");
    assert!(
        errors[0].contains(".transactions(..)") && errors[0].contains("SQLite"),
        "{errors:?}"
    );
}

#[tokio::test]
async fn a_unit_test_can_pass_its_own_transaction() {
    let service = OrderService::sqlite().await;
    let Database::Sqlite(pool) = &service.database else {
        panic!("a service on SQLite")
    };
    let (tx, receiver) = Tx::lend(pool.begin().await.unwrap());
    let response = called(Runs::default(), tx, "tea").await;
    assert_eq!(response.status(), StatusCode::CREATED);
    let mut transaction = receiver.take().unwrap();
    let rows: i64 = sqlx::query_scalar("SELECT count(*) FROM orders")
        .fetch_one(&mut *transaction)
        .await
        .unwrap();
    assert_eq!(rows, 1);
    transaction.rollback().await.unwrap();
    assert_eq!(service.rows("tea").await, 0);

    let response = called(Runs::default(), pool.begin().await.unwrap().into(), "tea").await;
    assert_eq!(response.status(), StatusCode::CREATED);
    assert_eq!(service.rows("tea").await, 0);
}

#[tokio::test]
async fn a_store_for_transactions_needs_a_store_for_the_other_handlers() {
    let file = SqliteFile::new();
    SqliteStore::migrate(&file.pool()).await.unwrap();
    let store = SqliteStore::new(file.pool(), "tests").await.unwrap();
    let builder = IdempotencyRuntime::builder(Caller::shared()).transactions(store);
    let error = builder.build().unwrap_err().to_string();
    assert!(error.contains("add `.store(..)`"), "{error}");
}

#[tokio::test]
async fn a_table_in_sqlite_cannot_have_a_schema() {
    let file = SqliteFile::new();
    let table = Table::new("other.events").unwrap();
    let error = Outbox::migrate_table(&file.pool(), &table)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Configuration);
    assert!(error.to_string().contains("has no schemas"), "{error}");
}
