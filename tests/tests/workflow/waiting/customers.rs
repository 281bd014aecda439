//! The customer pays at the worst moment, and the order is still shipped or released, never both.

use std::time::Duration;

use idempotent_runtime::operator::JournalFilter;
use idempotent_tests::{
    provider::Plan,
    service::LEASE,
    shop::{
        Shop,
        checkout::{NOT_PAID, SHIPPED},
        pending::{CANCELLED_AND_RELEASED, EXPIRY, PAID_AND_SHIPPED, checkout},
        waiting::{HOUR, MINUTE, settle},
    },
};
use tokio::time::{advance, sleep};

pub(crate) async fn an_abandoned_payment_is_cancelled_before_its_stock_is_released(shop: Shop) {
    let shop = shop
        .waiting()
        .with_script(async |attempt| checkout(attempt, Duration::from_millis(500)).await);
    let replica = shop.worker();
    replica.start("a").await;
    assert_eq!(replica.ended("a").await, NOT_PAID);
    shop.provider.customer("pay", "a").await;
    replica.wake("a").await;
    assert_eq!(shop.provider.history("a"), CANCELLED_AND_RELEASED);
}

/// A frozen attempt has read an old status. It continues after another attempt has seen the payment.
pub(crate) async fn only_the_stored_result_of_a_wait_has_effects(shop: Shop) {
    let shop = shop
        .waiting()
        .with_script(async |attempt| checkout(attempt, Duration::ZERO).await);
    let frozen = shop.with_settings(|settings| settings.lease(LEASE)).front();
    let other = shop.front();
    let abandoned = frozen.pay_until("check", "a", Plan::WaitAtGate).await;
    frozen.let_lease_end("a", &other).await;
    shop.provider.customer("pay", "a").await;
    other.fail_at("ship", "a", Plan::RefuseConnection).await;
    frozen.reconnect().await;
    shop.provider.open_gate();
    assert!(abandoned.await.unwrap().starts_with("409"));

    assert_eq!(other.pay("a").await, "201");
    assert_eq!(shop.provider.calls("cancelling"), 0);
    assert_eq!(shop.provider.history("a"), PAID_AND_SHIPPED);
}

#[tokio::test(start_paused = true)]
async fn the_not_yet_of_an_attempt_that_has_lost_the_journal_is_not_stored() {
    let shop = Shop::paused();
    let (frozen, other) = (shop.front(), shop.front());
    let not_yet = frozen.pay_until("check", "a", Plan::WaitAtGate).await;
    frozen.let_lease_end("a", &other).await;
    shop.provider.customer("pay", "a").await;
    other.wake(&other.workflow_id("a").await).await;
    let _second = other.pay_until("start", "a", Plan::Hang).await;
    frozen.reconnect().await;
    shop.provider.open_gate();
    not_yet.await.unwrap();

    assert!(other.journal("a").await.is_running);
    // The second attempt dies before its check, so the wake-up still needs one.
    other.kill();
    sleep(LEASE).await;
    assert_eq!(frozen.due_in("a").await, Duration::ZERO);
}

/// No webhook arrives.
#[tokio::test(start_paused = true)]
async fn a_customer_who_pays_between_the_last_check_and_the_cancel_gets_the_order() {
    for point in ["late", "cancelling"] {
        let shop = Shop::paused();
        let replica = shop.worker();
        replica.begin("a").await;
        shop.provider.next(point, Plan::WaitAtGate);
        advance(EXPIRY).await;
        shop.provider.wait_for_calls(point, 1).await;
        shop.provider.customer("pay", "a").await;
        shop.provider.open_gate();

        assert_eq!(replica.finished("a").await, SHIPPED, "{point}");
        assert_eq!(shop.provider.calls("cancelling"), 1);
        assert_eq!(shop.provider.history("a"), PAID_AND_SHIPPED);
    }
}

#[tokio::test(start_paused = true)]
async fn a_payment_is_cancelled_again_after_a_debit_has_prevented_the_cancel_and_bounced() {
    let shop = Shop::paused();
    let replica = shop.worker();
    let id = replica.begin("a").await;
    shop.provider.next("cancelling", Plan::WaitAtGate);
    advance(EXPIRY).await;
    shop.provider.wait_for_calls("cancelling", 1).await;
    shop.provider.customer("debit", "a").await;
    shop.provider.open_gate();
    sleep(3 * HOUR).await;
    assert_eq!(shop.provider.calls("cancelling"), 1);

    shop.provider.customer("bounce", "a").await;
    replica.wake(&id).await;
    assert_eq!(replica.finished("a").await, NOT_PAID);
    let history = shop.provider.history("a");
    assert_eq!(history, "reserve, debit, bounce, cancel, release");
}

#[tokio::test(start_paused = true)]
async fn a_wake_up_reaches_the_second_wait_with_the_same_name() {
    let shop = Shop::paused().without_polling();
    let replica = shop.worker();
    let id = replica.begin("a").await;
    advance(EXPIRY).await;
    let request = replica.pay_until("cancelling", "a", Plan::WaitAtGate).await;
    shop.provider.customer("debit", "a").await;
    shop.provider.open_gate();
    assert_eq!(request.await.unwrap(), "202 unfinished");

    shop.provider.customer("pay", "a").await;
    replica.wake(&id).await;
    settle().await;
    assert_eq!(shop.provider.history("a"), "reserve, debit, pay, ship");
}

#[tokio::test(start_paused = true)]
async fn an_attempt_after_a_crash_takes_the_same_branch_although_the_customer_has_paid() {
    let shop = Shop::paused();
    let front = shop.front();
    front.begin("a").await;
    advance(EXPIRY).await;
    shop.crash_at("cancelling", "a").await;
    shop.provider.customer("pay", "a").await;

    assert_eq!(shop.worker().finished("a").await, SHIPPED);
    assert_eq!(shop.provider.calls("cancelling"), 2);
    assert_eq!(shop.provider.history("a"), PAID_AND_SHIPPED);
}

#[tokio::test(start_paused = true)]
async fn an_outage_of_the_provider_beyond_the_expiry_abandons_nothing() {
    let shop = Shop::paused();
    let replica = shop.worker();
    replica.begin("a").await;
    shop.provider.always("check", Plan::LoseReply);
    sleep(3 * HOUR).await;
    assert!(shop.provider.calls("late") > 1);
    shop.provider.customer("pay", "a").await;
    shop.provider.always("check", Plan::Succeed);
    sleep(5 * MINUTE).await;

    assert_eq!(replica.finished("a").await, SHIPPED);
    assert_eq!(shop.provider.calls("cancelling"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_card_that_succeeds_in_the_request_is_not_shipped_again_by_its_webhook() {
    let shop = Shop::paused();
    let (front, webhook) = (shop.front(), shop.worker());
    for point in ["reserve", "check", "paid", "ship"] {
        shop.provider.customer("pay", point).await;
        let request = front.pay_until(point, point, Plan::WaitAtGate).await;
        let id = front.workflow_id(point).await;
        webhook.wake(&id).await;
        settle().await;
        shop.provider.open_gate();
        assert_eq!(request.await.unwrap(), "201", "{point}");
        webhook.wake(&id).await;
    }
    sleep(HOUR).await;
    assert_eq!(shop.provider.calls("ship"), 4);
}

#[tokio::test(start_paused = true)]
async fn a_pending_order_is_an_open_journal() {
    let shop = Shop::paused();
    let replica = shop.worker();
    replica.begin("a").await;
    replica.start("b").await;
    sleep(10 * MINUTE).await;
    assert_eq!(replica.references(JournalFilter::new()).await, "a b");
    sleep(EXPIRY).await;
    assert_eq!(replica.references(JournalFilter::new()).await, "");
}
