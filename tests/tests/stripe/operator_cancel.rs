//! After an operator's Cancel, nothing more is charged, and what is paid is refunded.

use idempotent_runtime::operator::Decision;
use idempotent_tests::wait::eventually;

use crate::{
    shop::{PATIENT, Shop},
    world::{
        Call::{Cancel, Confirm, Create, Ship},
        Fault::{CustomerPaysFirst, Held, Rejected},
        Method,
    },
};

#[tokio::test]
async fn an_order_whose_requests_stripe_keeps_rejecting_ends_unpaid() {
    let shop = Shop::start(PATIENT).await;
    for fault in [(Create, Rejected(500)), (Confirm, Rejected(429))] {
        shop.world.faults.plan(&vec![fault; 1000]);
        let (status, order) = shop.buy("tea", Method::Card).await;
        assert_eq!(status, 502);
        cancel(&shop).await;
        shop.until(order, "unpaid").await;
        eventually("a lost sale", async || shop.is_lost_sale(order)).await;
        shop.world.faults.clear_plan();
        shop.assert_books_balance().await;
    }
}

#[tokio::test]
async fn an_order_whose_creation_gets_no_answer_ends_unpaid_without_a_decision() {
    let shop = Shop::start(PATIENT).await;
    let faults = &shop.world.faults;
    faults.plan(&vec![(Create, Held); 1000]);
    let cancel_during_creation = async {
        eventually("a creation", async || faults.arrived(Create) > 0).await;
        cancel(&shop).await;
    };
    let ((_, order), ()) = tokio::join!(shop.buy("tea", Method::Card), cancel_during_creation);
    shop.until(order, "unpaid").await;
}

#[tokio::test]
async fn a_payment_that_waits_for_the_customer_is_cancelled_at_stripe() {
    let shop = Shop::start(PATIENT).await;
    let (_, order) = shop.buy("tea", Method::ThreeDSecure).await;
    cancel(&shop).await;
    shop.until(order, "unpaid").await;
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_payment_that_succeeds_all_the_same_is_refunded_and_does_not_ship() {
    let shop = Shop::start(PATIENT).await;
    shop.world.faults.plan(&[(Cancel, CustomerPaysFirst)]);
    let (_, card) = shop.buy("tea", Method::ThreeDSecure).await;
    let (_, debit) = shop.buy("tea", Method::Debit).await;
    cancel(&shop).await;
    shop.world.settle(&shop.intent(debit).await).await;
    for order in [card, debit] {
        shop.until(order, "refunded").await;
    }
    assert_eq!(shop.world.faults.arrived(Ship), 0);
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn an_order_whose_shipment_the_warehouse_keeps_rejecting_is_refunded() {
    let shop = Shop::start(PATIENT).await;
    for status in [401, 403, 429] {
        shop.world
            .faults
            .plan(&vec![(Ship, Rejected(status)); 1000]);
        let (_, order) = shop.buy("tea", Method::Card).await;
        cancel(&shop).await;
        shop.until(order, "refunded").await;
        shop.world.faults.clear_plan();
    }
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_confirmation_in_doubt_needs_the_decision_that_the_readme_names() {
    let shop = Shop::start(PATIENT).await;
    let operator = shop.runtime.operator();
    shop.world
        .faults
        .plan(&vec![(Confirm, Rejected(503)); 1000]);
    let (_, order) = shop.buy("tea", Method::Card).await;
    cancel(&shop).await;
    let can_decide = async || {
        let journal = shop.open_journals().await.remove(0);
        journal.version.is_some() && journal.workflow.unwrap().parked.is_some()
    };
    eventually("the order is parked", can_decide).await;
    shop.world.faults.clear_plan();
    let journal = shop.open_journals().await.remove(0);
    let decided = operator.decide(journal.id, journal.version.unwrap(), Decision::NoEffect);
    decided.await.unwrap();
    shop.until(order, "unpaid").await;
    shop.assert_books_balance().await;
}

/// Cancels all open orders.
async fn cancel(shop: &Shop) {
    for journal in shop.open_journals().await {
        shop.runtime.operator().cancel(journal.id).await.unwrap();
    }
}
