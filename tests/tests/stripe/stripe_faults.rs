//! An order ends by what Stripe has really done, whatever Stripe has answered.

use idempotent_tests::wait::eventually;

use crate::{
    shop::{IMPATIENT, PATIENT, Shop, WEBHOOKS_ONLY},
    world::{
        Call::{Cancel, Confirm, Create, FullRefund, Read},
        Delivery,
        Fault::{
            Held, LostAnswer, Rejected, Stored500WithEffect, Stored500WithoutEffect,
            Stored503WithEffect, TemporaryDecline,
        },
        Method,
    },
};

#[tokio::test]
async fn no_sale_is_lost_to_a_fault_of_the_creation() {
    let shop = Shop::start(PATIENT).await;
    for fault in [Stored500WithEffect, Stored500WithoutEffect] {
        shop.world.faults.plan(&[(Create, fault)]);
        let (_, order) = shop.buy("tea", Method::Card).await;
        shop.until(order, "shipped").await;
    }
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn each_request_of_an_order_can_get_each_status() {
    let shop = Shop::start(PATIENT).await;
    for call in [Create, Confirm, Read, Cancel, FullRefund] {
        let rejections = [401, 409, 429, 500, 503].map(|status| (call, Rejected(status)));
        shop.world.faults.plan(&rejections);
    }
    let mut orders = Vec::new();
    for (item, method, state) in [
        ("tea", Method::Card, "shipped"),
        ("vase", Method::Card, "refunded"),
        ("tea", Method::DeclinedCard, "unpaid"),
    ] {
        orders.push((shop.buy(item, method).await.1, state));
    }
    for (order, state) in orders {
        shop.until(order, state).await;
    }
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_card_is_charged_once_and_ships_after_each_fault_of_the_confirmation() {
    let shop = Shop::start(PATIENT).await;
    shop.world.webhooks.deliver(&[Delivery::Lost]);
    for faults in [
        &[(Confirm, Stored500WithEffect)][..],
        &[(Confirm, Stored500WithoutEffect); 3],
        // The 400 rejects a repeat whose first try has charged.
        &[
            (Confirm, LostAnswer),
            (Read, Rejected(429)),
            (Confirm, Rejected(400)),
        ],
        &[(Create, Rejected(401)), (Confirm, Rejected(429))],
        &[(Create, LostAnswer), (Read, Rejected(500))],
    ] {
        shop.world.faults.plan(faults);
        let (_, order) = shop.buy("tea", Method::Card).await;
        shop.until(order, "shipped").await;
    }
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_paid_order_ships_although_its_confirmation_got_a_503() {
    let shop = Shop::start(PATIENT).await;
    shop.world.faults.plan(&[(Confirm, Stored503WithEffect)]);
    let (_, order) = shop.buy("tea", Method::Card).await;
    shop.until(order, "shipped").await;
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_payment_that_stripe_refuses_to_confirm_is_cancelled() {
    let shop = Shop::start(PATIENT).await;
    shop.world.faults.plan(&[(Confirm, Rejected(400))]);
    let (_, order) = shop.buy("tea", Method::Card).await;
    shop.until(order, "unpaid").await;
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn an_order_that_ends_unpaid_through_no_fault_of_the_card_is_reported_as_a_lost_sale() {
    let shop = Shop::start(PATIENT).await;
    let (_, declined) = shop.buy("tea", Method::DeclinedCard).await;
    shop.until(declined, "unpaid").await;
    for fault in [
        (Create, Rejected(400)),
        (Confirm, Rejected(400)),
        // This 402 is no card error.
        (Create, Rejected(402)),
        (Confirm, TemporaryDecline),
    ] {
        shop.world.faults.plan(&[fault]);
        let (_, order) = shop.buy("tea", Method::Card).await;
        eventually("a lost sale", async || shop.is_lost_sale(order)).await;
    }
    assert!(!shop.is_lost_sale(declined));
}

#[tokio::test]
async fn the_stock_is_returned_only_after_a_cancel_has_had_its_effect() {
    let shop = Shop::start(IMPATIENT).await;
    shop.world.webhooks.deliver(&[Delivery::Lost]);
    for faults in [
        &[(Cancel, Stored500WithEffect)][..],
        &[(Cancel, Stored500WithoutEffect); 2],
    ] {
        shop.world.faults.plan(faults);
        let (_, order) = shop.buy("tea", Method::ThreeDSecure).await;
        shop.until(order, "unpaid").await;
    }
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn the_webhook_finds_an_order_whose_confirmation_got_only_a_500() {
    let shop = Shop::start(WEBHOOKS_ONLY).await;
    shop.world.faults.plan(&[(Confirm, Stored500WithEffect)]);
    let (status, order) = shop.buy("tea", Method::Debit).await;
    assert_eq!(status, 202);
    shop.world.settle(&shop.intent(order).await).await;
    shop.until(order, "shipped").await;
    assert_eq!(shop.world.webhooks.statuses(), [(200, 3)].into());
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_confirmation_that_outlives_its_replica_charges_once() {
    let shop = Shop::start(PATIENT).await;
    let world = &shop.world;
    world.faults.plan(&[(Confirm, Held)]);
    let form = shop.form("tea", Method::Card).await;
    let checkout = tokio::spawn(shop.post("ada", "/orders", "k").json(&form).send());
    eventually("a confirmation", async || world.faults.planned().is_empty()).await;
    shop.kill_replica(0).await;
    checkout.await.unwrap().unwrap_err();

    shop.start_replica().await;
    shop.until(1, "shipped").await;
    world.faults.unblock();
    eventually("the first confirmation ends", async || {
        world.interrupted() > 0
    })
    .await;
    shop.assert_books_balance().await;
}
