//! Full refunds after a refusal of the warehouse, and partial refunds by customer service.

use std::time::Duration;

use idempotent_runtime::operator::Decision;
use idempotent_tests::wait::eventually;
use serde_json::Value;
use tokio::time::sleep;

use crate::{
    shop::{A_DAY_LATE, PATIENT, Shop, WEBHOOKS_ONLY},
    world::{
        Call::{FullRefund, ListRefunds, PartialRefund, Ship},
        Fault::{FailedRefund, LostAnswer, Rejected, Stored500WithEffect, Stored500WithoutEffect},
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
async fn a_failed_refund_that_a_person_must_make_is_not_sent_again_a_day_later() {
    let shop = Shop::start(A_DAY_LATE).await;
    shop.world.faults.plan(&[(FullRefund, FailedRefund)]);
    assert_eq!(shop.buy("vase", Method::Card).await.0, 502);
    let has_stopped = async || {
        let workflow = shop.open_journals().await.pop().and_then(|it| it.workflow);
        workflow.is_none_or(|workflow| workflow.parked.is_some())
    };
    eventually("the workflow ends or is parked", has_stopped).await;
    let refunds = shop.world.emulator.list("/v1/refunds").await;
    assert!(refunds.is_empty(), "a second refund: {refunds:?}");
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

#[tokio::test]
async fn an_operator_ends_a_partial_refund_in_doubt_as_the_readme_says() {
    let shop = Shop::start(PATIENT).await;
    let operator = shop.runtime.operator();
    let (_, order) = shop.buy("tea", Method::Card).await;
    let mut journals = Vec::new();
    for (cents, key) in [(100, "lost"), (20, "booked")] {
        (shop.world.faults).plan(&[(PartialRefund, Stored500WithoutEffect)]);
        assert_eq!(shop.refund(order, cents, key).await, 502);
        let mut open = shop.open_journals().await.into_iter().map(|open| open.id);
        let id = open.find(|id| !journals.contains(id)).unwrap();
        operator.pause(id).await.unwrap();
        journals.push(id);
    }
    let form = format!("payment_intent={}&amount=20", shop.intent(order).await);
    shop.world.emulator.create("/v1/refunds", &form).await;

    let decisions = [Decision::NoEffect, Decision::step_result(Value::Null)];
    for (id, decision) in journals.into_iter().zip(decisions) {
        // A journal has a version once its last call can no longer take effect.
        let version = async || operator.journal(id).await.unwrap().unwrap().version;
        let is_quiet = async || {
            sleep(Duration::from_millis(200)).await;
            version().await.is_some()
        };
        eventually("the call can be decided", is_quiet).await;
        let version = version().await.unwrap();
        operator.decide(id, version, decision).await.unwrap();
        operator.resume(id).await.unwrap();
    }
    let has_ended = async || shop.order(order).await["refunded_cents"] == 120;
    eventually("both refunds end", has_ended).await;
    shop.assert_books_balance().await;
}
