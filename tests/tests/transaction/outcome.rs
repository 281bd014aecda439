//! The claim, the record and the writes of the handler are committed together, or not at all.

use crate::{on_both, shop::Shop};

on_both! {
    a_retry_gets_the_committed_response
    a_failure_leaves_neither_a_row_nor_a_record
    a_panic_leaves_neither_a_row_nor_a_record
    a_savepoint_can_be_rolled_back
    a_response_that_is_too_large_is_not_replayed
    another_process_replays_the_response
}

async fn a_retry_gets_the_committed_response(shop: Shop) {
    let first = shop.order("k", "tea", "succeed").await;
    let again = shop.order("k", "tea", "succeed").await;
    first.assert_fresh(201);
    again.assert_replayed(201);
    assert_eq!(first.body, again.body);
    assert_eq!((shop.rows("tea").await, shop.runs.count()), (1, 1));

    let other = shop.order("k", "milk", "succeed").await;
    assert_eq!(other.status, 422);
    assert_eq!(shop.rows("milk").await, 0);
}

async fn a_failure_leaves_neither_a_row_nor_a_record(shop: Shop) {
    assert_eq!(shop.order("k", "tea", "reject").await.status, 402);
    assert_eq!(shop.rows("tea").await, 0);
    // Another request may use the key now.
    let next = shop.order("k", "milk", "succeed").await;
    next.assert_fresh(201);
    assert_eq!(shop.rows("milk").await, 1);
}

async fn a_panic_leaves_neither_a_row_nor_a_record(shop: Shop) {
    assert_eq!(shop.order("k", "tea", "panic").await.status, 500);
    assert_eq!(shop.rows("tea").await, 0);
    let next = shop.order_until_final("k", "milk").await;
    next.assert_fresh(201);
    assert_eq!(shop.rows("milk").await, 1);
}

async fn a_savepoint_can_be_rolled_back(shop: Shop) {
    let reply = shop.order("k", "tea", "savepoint").await;
    reply.assert_fresh(201);
    assert_eq!(shop.rows("tea").await, 2);
}

async fn a_response_that_is_too_large_is_not_replayed(shop: Shop) {
    let first = shop.order("k", "tea", "large").await;
    assert_eq!((first.status.as_u16(), first.body.len()), (201, 2 << 20));
    let again = shop.order("k", "tea", "large").await;
    assert_eq!(again.problem(), "urn:idempotency:response-unavailable");
    assert_eq!(shop.rows("tea").await, 1);
}

async fn another_process_replays_the_response(shop: Shop) {
    let first = shop.order("k", "tea", "succeed").await;
    let next = shop.other_process().await;
    let again = idempotent_tests::http::send(&next, crate::shop::order("k", "tea", "succeed", 0));
    let again = again.await;
    again.assert_replayed(201);
    assert_eq!(again.body, first.body);
}
