//! Requests without a key have a transaction too, but no record.

use crate::{
    on_both,
    shop::{Database, Shop},
};

on_both! {
    each_success_is_committed
    failures_are_rolled_back
}

async fn each_success_is_committed(shop: Shop) {
    for _ in 0..2 {
        let reply = shop.order_without_key("tea", "succeed").await;
        reply.assert_fresh(201);
    }
    assert_eq!(shop.rows("tea").await, 2);
}

async fn failures_are_rolled_back(shop: Shop) {
    let failed = "urn:idempotency:transaction-failed";
    assert_eq!(shop.order_without_key("tea", "reject").await.status, 402);
    assert_eq!(shop.order_without_key("tea", "panic").await.status, 500);
    assert_eq!(
        shop.order_without_key("tea", "spawn").await.problem(),
        failed
    );
    assert_eq!(
        shop.order_without_key("tea", "roll_back").await.problem(),
        failed
    );
    assert_eq!(shop.rows("tea").await, 0);
    // The request fails. PostgreSQL keeps the row, and SQLite turns the commit into a rollback.
    assert_eq!(
        shop.order_without_key("milk", "commit").await.problem(),
        failed
    );
    match shop.database {
        Database::Postgres(_) => assert_eq!(shop.rows("milk").await, 1),
        Database::Sqlite(_) => assert_eq!(shop.rows("milk").await, 0),
    }
}
