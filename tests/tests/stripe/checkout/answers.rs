//! Rare answers of Stripe, and what the operator reads about them.

use idempotent_tests::wait::eventually;
use serde_json::{Value, json};

use super::shop::{POLLING, Shop, session_id};
use crate::world::{Call, Fault, Method};

async fn order_with(shop: &Shop, item: &str, session: &Value) -> (i64, String) {
    let order = shop.order(item).await;
    let link = shop.link(order).await;
    shop.world.sessions.overwrite(&link, session);
    (order, link)
}

fn free() -> Value {
    json!({ "amount_total": 0, "payment_status": "no_payment_required" })
}

fn complete_with_intent(status: &str) -> Value {
    let intent = json!({ "id": "pi_1", "amount": 500, "status": status });
    json!({ "status": "complete", "url": null, "payment_intent": intent })
}

#[tokio::test]
async fn a_free_order_ships_once_the_customer_has_completed_the_page() {
    let shop = Shop::start(POLLING).await;
    let (order, link) = order_with(&shop, "tea", &free()).await;
    shop.until_checked(&link).await;
    assert_eq!(shop.state(order).await, "unpaid");
    shop.pay(&link, Method::Card).await;
    shop.until(order, "shipped").await;
    assert_eq!(shop.world.warehouse.answers(order), [201]);
}

#[tokio::test]
async fn a_free_order_that_is_cancelled_or_refused_ends_without_a_refund() {
    let shop = Shop::start(POLLING).await;
    let (open, link) = order_with(&shop, "tea", &free()).await;
    shop.cancel_as_operator(&link).await;
    shop.until(open, "cancelled").await;

    // The expire call fails, so the customer completes the page after the Cancel.
    let faults = &shop.world.faults;
    faults.plan(&vec![(Call::Cancel, Fault::Rejected(403)); 1000]);
    let (completed, link) = order_with(&shop, "tea", &free()).await;
    shop.cancel_as_operator(&link).await;
    shop.pay(&link, Method::Card).await;
    shop.until(completed, "refunded").await;
    let has_ended = async || shop.journal(&link).await.is_none();
    eventually("the workflow ends", has_ended).await;
    assert_eq!(faults.arrived(Call::Ship), 0);

    let paid = json!({ "amount_total": 0, "status": "complete", "payment_status": "paid" });
    let (refused, _) = order_with(&shop, "vase", &paid).await;
    shop.until(refused, "refunded").await;
    assert_eq!(faults.arrived(Call::FullRefund), 0);
}

#[tokio::test]
async fn an_unknown_or_unexpected_status_of_a_payment_is_an_error_at_once() {
    let shop = Shop::start(POLLING).await;
    for (session, error) in [
        (json!({ "status": "frozen" }), "frozen"),
        (json!({ "status": null }), "no status"),
        (json!({ "status": "complete" }), "no intent"),
        (json!({ "payment_status": "partly_paid" }), "partly_paid"),
        (complete_with_intent("in_review"), "in_review"),
        (complete_with_intent("requires_capture"), "capture"),
        (
            complete_with_intent("requires_confirmation"),
            "confirmation",
        ),
    ] {
        let (order, link) = order_with(&shop, "tea", &session).await;
        shop.until_stuck(&link, error).await;
        assert_eq!(shop.link(order).await, link);
    }
}

#[tokio::test]
async fn a_voucher_waits_until_its_intent_has_succeeded() {
    let shop = Shop::start(POLLING).await;
    let (order, link) = order_with(&shop, "tea", &complete_with_intent("requires_action")).await;
    shop.until_checked(&link).await;
    assert_eq!(shop.link(order).await, link);
    let succeeded = complete_with_intent("succeeded");
    shop.world.sessions.overwrite(&link, &succeeded);
    shop.until(order, "shipped").await;
}

#[tokio::test]
async fn a_refund_that_can_still_succeed_waits_and_an_unknown_status_is_an_error() {
    let shop = Shop::start(POLLING).await;
    let sessions = &shop.world.sessions;
    sessions.delay_refunds();
    let order = shop.order("vase").await;
    let link = shop.link(order).await;
    shop.pay(&link, Method::Card).await;
    let is_pending = async || sessions.refunds(order) == ["pending"];
    eventually("the refund is pending", is_pending).await;
    for status in [Some("requires_action"), None] {
        sessions.set_last_refund_status(Some("in_review"));
        shop.until_stuck(&link, "in_review").await;
        sessions.set_last_refund_status(status);
        shop.until_checked(&link).await;
    }
    sessions.set_last_refund_status(Some("succeeded"));
    shop.until(order, "refunded").await;
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn an_account_with_managed_payments_gets_a_link() {
    let shop = Shop::start(POLLING).await;
    shop.world.sessions.enable_managed_payments();
    let order = shop.order("tea").await;
    assert_eq!(shop.click(order).await.err(), None);
}

#[tokio::test]
async fn the_log_has_the_code_and_the_parameter_of_a_rejected_session() {
    let shop = Shop::start(POLLING).await;
    let order = shop.order("").await;
    assert_eq!(shop.click(order).await, Err(503));
    let text = "400 (parameter_invalid_empty) for the parameter `line_items[0]`";
    eventually(text, async || shop.log_lines(text).len() == 1).await;
}

#[tokio::test]
async fn the_operator_reads_that_a_dispute_prevents_the_refund() {
    let shop = Shop::start(POLLING).await;
    let faults = &shop.world.faults;
    faults.plan(&[(Call::FullRefund, Fault::Disputed)]);
    let order = shop.order("vase").await;
    let link = shop.link(order).await;
    shop.pay(&link, Method::Card).await;
    shop.until_stuck(&link, "charge_disputed").await;

    // The shop wins the dispute.
    shop.world.sessions.refund_by_hand(&link);
    shop.until(order, "refunded").await;
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn only_a_paid_session_of_this_shop_is_logged_as_lost() {
    let shop = Shop::start(POLLING).await;
    let without_row = async |session: Value| {
        let (order, link) = order_with(&shop, "tea", &session).await;
        let delete = sqlx::query("DELETE FROM sessions WHERE order_id = $1").bind(order);
        delete.execute(&shop.pool).await.unwrap();
        link
    };
    let stored = shop.link(shop.order("tea").await).await;
    let foreign = without_row(json!({ "metadata": null })).await;
    let staging = without_row(json!({ "metadata": { "shop": "hosted-checkout" } })).await;
    let expired = without_row(json!({})).await;
    let lost = without_row(json!({})).await;
    assert!(shop.world.expire_session(&expired).await);
    for link in [&stored, &foreign, &staging, &lost] {
        shop.pay(link, Method::Card).await;
    }

    let lines = || shop.log_lines("has lost a completed session");
    let is_logged = async || lines().concat().contains(session_id(&lost));
    eventually("the session is logged", is_logged).await;
    assert_eq!(lines().len(), 1);
    assert_eq!(shop.world.webhooks.statuses(), [(200, 5)].into());
}
