//! Each status that Stripe defines has a meaning. An operator can read any other status or error.

use idempotent_runtime::operator::Decision;
use idempotent_tests::wait::eventually;
use serde_json::{Value, json};

use crate::{
    shop::{PATIENT, Shop},
    world::{
        Call::{FullRefund, ListRefunds, PartialRefund},
        Fault::{Disputed, PendingRefund},
        Method,
    },
};

async fn last_error(shop: &Shop) -> Option<String> {
    let journal = shop.open_journals().await.remove(0);
    journal.workflow.unwrap().last_error
}

async fn until_error_has(shop: &Shop, text: &str) {
    let has_text = async || (last_error(shop).await).is_some_and(|error| error.contains(text));
    eventually(&format!("the last error has {text}"), has_text).await;
}

#[tokio::test]
async fn an_unknown_status_of_a_payment_is_an_error_and_a_hold_is_cancelled() {
    let shop = Shop::start(PATIENT).await;
    let (_, order) = shop.buy("tea", Method::ThreeDSecure).await;
    let intent = shop.intent(order).await;
    shop.world.fake_status(&intent, "frozen").await;
    until_error_has(&shop, "`frozen`").await;
    let secret = shop.get("ada", &format!("/orders/{order}/client-secret"));
    assert_eq!(secret.send().await.unwrap().status(), 502);

    shop.world.fake_status(&intent, "requires_capture").await;
    shop.until(order, "unpaid").await;
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_refund_that_requires_an_action_or_has_null_fields_is_pending() {
    let shop = Shop::start(PATIENT).await;
    let world = &shop.world;
    world.faults.plan(&[(FullRefund, PendingRefund)]);
    let (_, order) = shop.buy("vase", Method::Card).await;
    world.change_pending_refund("metadata", Value::Null);
    for status in [json!("requires_action"), Value::Null] {
        world.change_pending_refund("status", status);
        let before = world.faults.arrived(ListRefunds);
        let has_checked = async || world.faults.arrived(ListRefunds) >= before + 2;
        eventually("a complete check", has_checked).await;
        assert_eq!(last_error(&shop).await, None);
    }
    world.end_pending_refund("succeeded");
    shop.until(order, "refunded").await;
}

#[tokio::test]
async fn an_unknown_status_of_a_refund_is_an_error_and_a_cancelled_refund_has_failed() {
    let shop = Shop::start(PATIENT).await;
    shop.world.faults.plan(&[(FullRefund, PendingRefund)]);
    shop.buy("vase", Method::Card).await;
    shop.world.end_pending_refund("frozen");
    until_error_has(&shop, "`frozen`").await;
    shop.world.end_pending_refund("canceled");
    until_error_has(&shop, "the refund has failed").await;
}

#[tokio::test]
async fn an_error_has_the_code_and_the_parameter() {
    let shop = Shop::start(PATIENT).await;
    let (_, order) = shop.buy("tea", Method::Card).await;
    let form = format!("payment_intent={}&amount=450", shop.intent(order).await);
    shop.world.emulator.create("/v1/refunds", &form).await;
    assert_eq!(shop.refund(order, 100, "k").await, 502);
    until_error_has(&shop, "(amount_too_large) for the parameter `amount`").await;
}

#[tokio::test]
async fn an_operator_ends_the_refund_of_a_disputed_payment_as_the_readme_says() {
    let shop = Shop::start(PATIENT).await;
    let faults = &shop.world.faults;
    faults.plan(&[(FullRefund, Disputed), (PartialRefund, Disputed)]);
    let (_, order) = shop.buy("vase", Method::Card).await;
    end_disputed_refund(&shop, json!("succeeded")).await;
    assert_eq!(shop.order(order).await["state"], "refunded");

    let (_, order) = shop.buy("tea", Method::Card).await;
    assert_eq!(shop.refund(order, 100, "k").await, 502);
    end_disputed_refund(&shop, Value::Null).await;
    assert_eq!(shop.order(order).await["refunded_cents"], 100);
    let refunds = shop.world.emulator.list("/v1/refunds").await;
    assert!(refunds.is_empty(), "{refunds:?}");
}

async fn end_disputed_refund(shop: &Shop, result: Value) {
    until_error_has(shop, "(charge_disputed): pause this workflow").await;
    let operator = shop.runtime.operator();
    let id = shop.open_journals().await.remove(0).id;
    operator.pause(id).await.unwrap();
    // A call that was running at the pause can still change the version.
    let is_decided = async || {
        let version = operator.journal(id).await.unwrap().unwrap().version;
        let Some(version) = version else { return false };
        let decision = Decision::step_result(result.clone());
        operator.decide(id, version, decision).await.is_ok()
    };
    eventually("the operator enters the result", is_decided).await;
    operator.resume(id).await.unwrap();
    let has_ended = async || shop.open_journals().await.is_empty();
    eventually("the workflow ends", has_ended).await;
}
