//! A savepoint undoes its own writes, or the whole request fails.

use axum::{
    body::Body,
    routing::{MethodRouter, post},
};
use futures_util::FutureExt as _;
use idempotent_runtime::{Tx, idempotent, messages::Outbox};
use idempotent_tests::http::{self, send};
use sea_orm::{
    AccessMode, ConnectionTrait, DbErr, EntityTrait as _, IsolationLevel, SqlErr,
    TransactionSession as _, TransactionTrait as _,
};

use super::{Db, SLOW_QUERY, Shop, request, service};
use crate::entity::{insert, order};

async fn committed_items(route: MethodRouter<Outbox<Db>>) -> Vec<String> {
    let shop = Shop::new().await;
    let app = service(&shop.url, route).await;
    request(&app, "").await.assert_fresh(200);
    shop.items().await
}

/// Cancels a slow query. The next command has to wait for it, so it can be cancelled too.
fn occupy(db: &impl ConnectionTrait) {
    assert!(db.execute_unprepared(SLOW_QUERY).now_or_never().is_none());
}

#[tokio::test]
async fn only_committed_savepoints_are_kept() {
    #[idempotent(transaction)]
    async fn handler(mut tx: Tx<Db>) {
        let db = tx.sea_orm();
        let outer = db.begin().await.unwrap();
        insert(&outer, "outer").await.unwrap();
        let inner = outer.begin().await.unwrap();
        insert(&inner, "rolled back").await.unwrap();
        inner.rollback().await.unwrap();
        outer
            .transaction(|inner| insert(inner, "inner").boxed())
            .await
            .unwrap();
        outer.commit().await.unwrap();
        assert_eq!(order::Entity::find().all(&db).await.unwrap().len(), 2);

        let last = db.begin().await.unwrap();
        insert(&last, "dropped at the return").await.unwrap();
    }
    assert_eq!(committed_items(post(handler)).await, ["outer", "inner"]);
}

#[tokio::test]
async fn the_transaction_continues_after_a_conflict_in_a_savepoint() {
    #[idempotent(transaction)]
    async fn handler(mut tx: Tx<Db>) {
        let db = tx.sea_orm();
        insert(&db, "before").await.unwrap();
        let failed = db.transaction::<_, (), DbErr>(|part| {
            Box::pin(async move {
                insert(part, "undone").await?;
                let copy = "INSERT INTO orders SELECT * FROM orders";
                let error = part.execute_unprepared(copy).await.unwrap_err();
                assert!(matches!(
                    error.sql_err(),
                    Some(SqlErr::UniqueConstraintViolation(_))
                ));
                Err(error)
            })
        });
        failed.await.unwrap_err();
        insert(&db, "after").await.unwrap();
    }
    assert_eq!(committed_items(post(handler)).await, ["before", "after"]);
}

#[tokio::test]
async fn a_savepoint_that_is_dropped_during_a_query_is_undone() {
    #[idempotent(transaction)]
    async fn handler(mut tx: Tx<Db>) {
        let db = tx.sea_orm();
        let part = db.begin().await.unwrap();
        insert(&part, "undone").await.unwrap();
        occupy(&part);
        drop(part);
        insert(&db, "after").await.unwrap();
    }
    assert_eq!(committed_items(post(handler)).await, ["after"]);
}

#[tokio::test]
async fn statements_may_be_concurrent_but_not_beside_a_savepoint() {
    #[idempotent(transaction)]
    async fn handler(mut tx: Tx<Db>) {
        let db = tx.sea_orm();
        let (first, second, write) = tokio::join!(db.begin(), db.begin(), insert(&db, "beside"));
        for error in [second.unwrap_err(), write.unwrap_err()] {
            assert!(error.to_string().contains("savepoints is open"), "{error}");
        }
        first.unwrap().rollback().await.unwrap();
        tokio::try_join!(insert(&db, "tea"), insert(&db, "tea")).unwrap();
    }
    assert_eq!(committed_items(post(handler)).await, ["tea", "tea"]);
}

#[tokio::test]
async fn options_that_a_savepoint_cannot_have_are_rejected() {
    #[idempotent(transaction)]
    async fn handler(mut tx: Tx<Db>) {
        let db = tx.sea_orm();
        db.begin_with_config(Some(IsolationLevel::Serializable), None)
            .await
            .unwrap_err();
        db.begin_with_config(None, Some(AccessMode::ReadOnly))
            .await
            .unwrap_err();
        insert(&db, "tea").await.unwrap();
    }
    assert_eq!(committed_items(post(handler)).await, ["tea"]);
}

#[tokio::test]
async fn nothing_is_committed_after_an_interrupted_savepoint() {
    #[idempotent(transaction)]
    async fn handler(mut tx: Tx<Db>, fault: String) {
        let db = tx.sea_orm();
        insert(&db, "before").await.unwrap();
        let part = db.begin().await.unwrap();
        insert(&part, "inside").await.unwrap();
        occupy(&part);
        match fault.as_str() {
            "cancel begin" => {
                assert!(part.begin().now_or_never().is_none());
                drop(part);
            }
            "cancel commit" => assert!(part.commit().now_or_never().is_none()),
            "cancel rollback" => assert!(part.rollback().now_or_never().is_none()),
            "drop outer first" => {
                let inner = part.begin().await.unwrap();
                drop(part);
                inner.commit().await.unwrap();
            }
            _ => drop(part),
        }
        assert_eq!(insert(&db, "after").await.is_ok(), fault == "none");
    }
    let shop = Shop::new().await;
    let app = service(&shop.url, post(handler)).await;
    for fault in [
        "cancel begin",
        "cancel commit",
        "cancel rollback",
        "drop outer first",
    ] {
        assert!(
            request(&app, fault).await.status.is_server_error(),
            "{fault}"
        );
        let without_key = http::post("/").body(Body::from(fault)).unwrap();
        assert!(
            send(&app, without_key).await.status.is_server_error(),
            "{fault}"
        );
        shop.assert_rows(0).await;
    }
    request(&app, "none").await.assert_fresh(200);
    assert_eq!(shop.items().await, ["before", "after"]);
}

#[tokio::test]
async fn nothing_is_committed_after_an_error_that_ends_the_transaction() {
    #[idempotent(transaction)]
    async fn handler(mut tx: Tx<Db>) {
        insert(&tx.sea_orm(), "payment").await.unwrap();
        // PostgreSQL lacks this syntax, but there any error fails the transaction.
        let conflict = "INSERT OR ROLLBACK INTO orders SELECT * FROM orders";
        tx.sea_orm().execute_unprepared(conflict).await.unwrap_err();
        drop(insert(&tx.sea_orm(), "goods").await);
    }
    let shop = Shop::new().await;
    let app = service(&shop.url, post(handler)).await;
    for _ in 0..2 {
        assert!(request(&app, "").await.status.is_server_error());
    }
    shop.assert_rows(0).await;
}
