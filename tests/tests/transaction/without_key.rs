//! Requests without a key have a transaction too, but no record.

use crate::{
    on_both,
    order_service::{Database, OrderService},
};

on_both! {
    each_success_is_committed
    failures_are_rolled_back
}

async fn each_success_is_committed(service: OrderService) {
    for _ in 0..2 {
        let reply = service.order_without_key("tea", "succeed").await;
        reply.assert_fresh(201);
    }
    assert_eq!(service.rows("tea").await, 2);
}

async fn failures_are_rolled_back(service: OrderService) {
    let failed = "urn:idempotency:transaction-failed";
    assert_eq!(service.order_without_key("tea", "reject").await.status, 402);
    assert_eq!(service.order_without_key("tea", "panic").await.status, 500);
    assert_eq!(
        service.order_without_key("tea", "spawn").await.problem(),
        failed
    );
    assert_eq!(
        service
            .order_without_key("tea", "roll_back")
            .await
            .problem(),
        failed
    );
    assert_eq!(service.rows("tea").await, 0);
    // The request fails. PostgreSQL keeps the row, and SQLite turns the commit into a rollback.
    assert_eq!(
        service.order_without_key("milk", "commit").await.problem(),
        failed
    );
    match service.database {
        Database::Postgres(_) => assert_eq!(service.rows("milk").await, 1),
        Database::Sqlite(_) => assert_eq!(service.rows("milk").await, 0),
    }
}
