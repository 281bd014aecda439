//! The claim, the record and the writes of the handler are committed together, or not at all.

use crate::{on_both, order_service::OrderService};

on_both! {
    a_retry_gets_the_committed_response
    a_failure_leaves_neither_a_row_nor_a_record
    a_panic_leaves_neither_a_row_nor_a_record
    a_savepoint_can_be_rolled_back
    a_response_that_is_too_large_is_not_replayed
    another_process_replays_the_response
}

async fn a_retry_gets_the_committed_response(service: OrderService) {
    let first = service.order("k", "tea", "succeed").await;
    let again = service.order("k", "tea", "succeed").await;
    first.assert_fresh(201);
    again.assert_replayed(201);
    assert_eq!(first.body, again.body);
    assert_eq!((service.rows("tea").await, service.runs.count()), (1, 1));

    let other = service.order("k", "milk", "succeed").await;
    assert_eq!(other.status, 422);
    assert_eq!(service.rows("milk").await, 0);
}

async fn a_failure_leaves_neither_a_row_nor_a_record(service: OrderService) {
    assert_eq!(service.order("k", "tea", "reject").await.status, 402);
    assert_eq!(service.rows("tea").await, 0);
    // Another request may use the key now.
    let next = service.order("k", "milk", "succeed").await;
    next.assert_fresh(201);
    assert_eq!(service.rows("milk").await, 1);
}

async fn a_panic_leaves_neither_a_row_nor_a_record(service: OrderService) {
    assert_eq!(service.order("k", "tea", "panic").await.status, 500);
    assert_eq!(service.rows("tea").await, 0);
    let next = service.order_until_final("k", "milk").await;
    next.assert_fresh(201);
    assert_eq!(service.rows("milk").await, 1);
}

async fn a_savepoint_can_be_rolled_back(service: OrderService) {
    let reply = service.order("k", "tea", "savepoint").await;
    reply.assert_fresh(201);
    assert_eq!(service.rows("tea").await, 2);
}

async fn a_response_that_is_too_large_is_not_replayed(service: OrderService) {
    let first = service.order("k", "tea", "large").await;
    assert_eq!((first.status.as_u16(), first.body.len()), (201, 2 << 20));
    let again = service.order("k", "tea", "large").await;
    assert_eq!(again.problem(), "urn:idempotency:response-unavailable");
    assert_eq!(service.rows("tea").await, 1);
}

async fn another_process_replays_the_response(service: OrderService) {
    let first = service.order("k", "tea", "succeed").await;
    let next = service.other_process().await;
    let again =
        idempotent_tests::http::send(&next, crate::order_service::order("k", "tea", "succeed", 0));
    let again = again.await;
    again.assert_replayed(201);
    assert_eq!(again.body, first.body);
}
