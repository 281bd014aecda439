//! Full refunds after a refusal of the warehouse, and partial refunds by customer service.

use idempotent_tests::wait::eventually;

use crate::{
    shop::{PATIENT, Shop, WEBHOOKS_ONLY},
    world::{
        Call::{FullRefund, ListRefunds, PartialRefund, Ship},
        Fault::{LostAnswer, Rejected, Stored500WithEffect, Stored500WithoutEffect},
        Method,
    },
};

#[tokio::test]
async fn an_order_that_the_warehouse_refuses_is_refunded_once_after_each_fault() {
    let shop = Shop::start(PATIENT).await;
    assert_eq!(shop.buy("vase", Method::Card).await.0, 410);
    for faults in [
        &[(FullRefund, Stored500WithEffect)][..],
        &[(FullRefund, Stored500WithoutEffect); 2],
        &[
            (FullRefund, Stored500WithEffect),
            (ListRefunds, Rejected(429)),
        ],
        &[(FullRefund, LostAnswer), (FullRefund, Rejected(400))],
        &[(FullRefund, Rejected(400))],
    ] {
        shop.world.faults.plan(faults);
        let (_, order) = shop.buy("vase", Method::Card).await;
        shop.until(order, "refunded").await;
    }
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn an_error_of_the_warehouse_refunds_nothing() {
    let shop = Shop::start(PATIENT).await;
    (shop.world.faults).plan(&[(Ship, Rejected(503)), (Ship, LostAnswer)]);
    let (status, order) = shop.buy("tea", Method::Card).await;
    assert_eq!(status, 502);
    shop.until(order, "shipped").await;
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn partial_refunds_happen_once_and_stay_within_the_price_of_a_shipped_order() {
    let shop = Shop::start(PATIENT).await;
    let (_, order) = shop.buy("tea", Method::Card).await;
    let (_, unpaid) = shop.buy("tea", Method::DeclinedCard).await;
    for (order, cents, key, status) in [
        (order, 200, "first", 201),
        (order, 200, "first", 201),
        (order, 301, "too-much", 422),
        (order, 0, "nothing", 422),
        (order, -1, "negative", 422),
        (unpaid, 100, "unpaid", 422),
    ] {
        assert_eq!(shop.refund(order, cents, key).await, status, "{key}");
    }
    let both = tokio::join!(shop.refund(order, 250, "a"), shop.refund(order, 250, "b"));
    assert!(matches!(both, (201, 422) | (422, 201)), "{both:?}");
    assert_eq!(shop.order(order).await["refunded_cents"], 450);
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_partial_refund_that_had_its_effect_ends_without_an_operator() {
    let shop = Shop::start(PATIENT).await;
    let (_, order) = shop.buy("tea", Method::Card).await;
    let mut refunded = 0;
    for faults in [
        &[(PartialRefund, Stored500WithEffect)][..],
        &[
            (PartialRefund, Stored500WithEffect),
            (ListRefunds, Rejected(429)),
        ],
        &[(PartialRefund, LostAnswer), (PartialRefund, Rejected(400))],
    ] {
        shop.world.faults.plan(faults);
        refunded += 100;
        shop.refund(order, 100, &refunded.to_string()).await;
        let has_ended = async || shop.order(order).await["refunded_cents"] == refunded;
        eventually("the refund ends", has_ended).await;
    }
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_partial_refund_that_cannot_be_found_after_a_500_stays_in_doubt() {
    let shop = Shop::start(WEBHOOKS_ONLY).await;
    let (_, order) = shop.buy("tea", Method::Card).await;
    // The search must not take this refund for the next one.
    assert_eq!(shop.refund(order, 100, "earlier").await, 201);
    let faults = &shop.world.faults;
    faults.plan(&[
        (PartialRefund, Stored500WithoutEffect),
        (ListRefunds, Rejected(429)),
    ]);
    for search in ["fails", "finds nothing"] {
        assert_eq!(shop.refund(order, 100, "k").await, 502, "{search}");
        let journal = shop.open_journals().await.remove(0);
        assert!(journal.step_in_doubt().is_some(), "{search}");
        let error = journal.workflow.unwrap().last_error.unwrap();
        assert!(error.contains("Stripe answered 500"), "{search}: {error}");
    }
    assert_eq!(shop.refund(order, 301, "too-much").await, 422);
    assert_eq!(shop.order(order).await["refunded_cents"], 100);
    shop.assert_books_balance().await;
}
