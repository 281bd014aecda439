//! An order ends by what Stripe has really done, whatever Stripe has answered.

use idempotent_tests::wait::eventually;

use crate::{
    shop::{IMPATIENT, PATIENT, Shop, WEBHOOKS_ONLY},
    world::{
        Call::{Cancel, Confirm, Create, Read},
        Delivery,
        Fault::{
            Held, LostAnswer, Rejected, Stored500WithEffect, Stored500WithoutEffect,
            Stored503WithEffect,
        },
        Method,
    },
};

#[tokio::test]
async fn a_stored_500_of_the_creation_releases_the_stock() {
    let shop = Shop::start(PATIENT).await;
    for fault in [Stored500WithEffect, Stored500WithoutEffect] {
        shop.world.faults.plan(&[(Create, fault)]);
        assert_eq!(shop.buy("tea", Method::Card).await.0, 402, "{fault:?}");
    }
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_card_is_charged_once_and_ships_after_each_fault_of_the_confirmation() {
    let shop = Shop::start(PATIENT).await;
    shop.world.webhooks.deliver(&[Delivery::Lost]);
    for faults in [
        &[(Confirm, Stored500WithEffect)][..],
        &[(Confirm, Stored500WithoutEffect)],
        // The 400 rejects a repeat whose first try has charged.
        &[(Confirm, LostAnswer), (Confirm, Rejected(400))],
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
async fn a_paid_order_ships_although_stripe_repeats_another_error_than_a_500() {
    let shop = Shop::start(PATIENT).await;
    shop.world.faults.plan(&[(Confirm, Stored503WithEffect)]);
    let (_, order) = shop.buy("tea", Method::Card).await;
    shop.until(order, "shipped").await;
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_payment_that_stripe_never_confirms_is_cancelled() {
    let shop = Shop::start(PATIENT).await;
    (shop.world.faults).plan(&[(Confirm, Stored500WithoutEffect); 3]);
    let (_, order) = shop.buy("tea", Method::Card).await;
    shop.until(order, "unpaid").await;
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn the_stock_is_released_only_after_a_cancel_has_had_its_effect() {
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
    eventually("a 409 for the repeat", async || world.conflicts() > 0).await;
    assert_eq!(shop.order(1).await["state"], "pending");
    world.faults.release();
    shop.until(1, "shipped").await;
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn an_operator_can_cancel_an_order_whose_confirmation_stripe_keeps_rejecting() {
    let shop = Shop::start(PATIENT).await;
    shop.world.faults.plan(&[(Confirm, Rejected(429)); 1000]);
    let (status, order) = shop.buy("tea", Method::Card).await;
    assert_eq!(status, 502);
    let journal = shop.open_journals().await.remove(0);
    shop.runtime.operator().cancel(journal.id).await.unwrap();
    shop.until(order, "unpaid").await;
    shop.world.faults.clear_plan();
    shop.assert_books_balance().await;
}
