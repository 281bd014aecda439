//! `wait_for_payment` ends only when the payment is paid or closed, and cancels it when it must.

use std::{collections::HashSet, time::Duration};

use idempotent_tests::{
    log::Log,
    provider::{DAY, Plan},
    shop::{
        Replica, Shop,
        checkout::{NOT_PAID, REFUNDED, SHIPPED},
        pending::{
            CANCELLED_AND_RELEASED, EXPIRY, PAID_AND_REFUNDED, PAID_AND_SHIPPED, ship_if_paid,
        },
        waiting::{HOUR, MINUTE, SECOND, WORKER_INTERVAL},
    },
};
use tokio::time::{advance, sleep};

fn expiring_after(shop: &Shop, expiry: Duration) -> Shop {
    shop.with_script(async move |attempt| ship_if_paid(attempt, expiry).await)
}

async fn cancel(operator: &Replica, order: &str) {
    let id = operator.id(order).await;
    operator.runtime.operator().cancel(id).await.unwrap();
}

pub(crate) async fn a_paid_or_closed_payment_ends_the_step_without_a_cancel(shop: Shop) {
    let shop = expiring_after(&shop.waiting(), EXPIRY);
    let replica = shop.worker();
    for (event, status) in [("pay", SHIPPED), ("cancel", NOT_PAID)] {
        let id = replica.begin(event).await;
        shop.provider.customer(event, event).await;
        replica.wake(&id).await;
        assert_eq!(replica.finished(event).await, status);
    }
    assert_eq!(shop.provider.calls("cancelling"), 0);
}

pub(crate) async fn an_open_payment_is_cancelled_at_its_expiry(shop: Shop) {
    let shop = expiring_after(&shop.waiting(), Duration::from_millis(200));
    let replica = shop.worker();
    replica.start("a").await;
    assert_eq!(replica.ended("a").await, NOT_PAID);
    assert_eq!(shop.provider.history("a"), CANCELLED_AND_RELEASED);
}

pub(crate) async fn a_declined_payment_is_cancelled_before_its_expiry(shop: Shop) {
    let shop = expiring_after(&shop.waiting(), EXPIRY);
    shop.provider.customer("decline", "a").await;
    assert_eq!(shop.front().pay("a").await, "402");
    assert_eq!(
        shop.provider.history("a"),
        "decline, reserve, cancel, release"
    );
}

pub(crate) async fn a_customer_who_pays_during_the_cancel_gets_the_order(shop: Shop) {
    let shop = expiring_after(&shop.waiting(), Duration::ZERO);
    let front = shop.front();
    for (event, response) in [("pay", "201"), ("debit", "202 unfinished")] {
        let request = front.pay_until("cancelling", event, Plan::WaitAtGate).await;
        shop.provider.customer(event, event).await;
        shop.provider.open_gate();
        assert_eq!(request.await.unwrap(), response);
    }
    assert_eq!(shop.provider.history("pay"), PAID_AND_SHIPPED);
    front.idle("debit").await;
    assert_eq!(front.status("debit").await.last_error, None);
}

/// The second cancel returns `Ok` without an effect, and the third one an error after its effect.
pub(crate) async fn each_cancel_has_a_new_key(shop: Shop) {
    let shop = expiring_after(&shop.waiting(), Duration::ZERO);
    let front = shop.front();
    for plan in [Plan::ServerError, Plan::Decline, Plan::LoseReply] {
        shop.provider.next("cancel", plan);
    }
    front.begin("a").await;
    front.check_again("a").await;
    front.webhook("a").await;
    assert_eq!(front.pay("a").await, "402");
    assert_eq!(
        HashSet::<_>::from_iter(shop.provider.keys("cancel")).len(),
        3
    );
    assert_eq!(shop.provider.history("a"), CANCELLED_AND_RELEASED);
}

pub(crate) async fn a_processing_payment_is_left_alone_after_the_expiry_and_a_cancel(shop: Shop) {
    let shop = expiring_after(&shop.waiting(), Duration::ZERO);
    let front = shop.front();
    shop.provider.customer("debit", "a").await;
    front.begin("a").await;
    cancel(&front, "a").await;
    front.check_again("a").await;
    assert_eq!((shop.checks(), shop.provider.calls("cancelling")), (2, 0));
    assert_eq!(front.status("a").await.last_error, None);

    shop.provider.customer("bounce", "a").await;
    front.webhook("a").await;
    assert_eq!(front.pay("a").await, "402");
}

pub(crate) async fn the_cancel_of_an_operator_closes_an_open_payment(shop: Shop) {
    let shop = expiring_after(&shop.waiting(), EXPIRY).without_polling();
    let front = shop.front();
    front.begin("a").await;
    cancel(&front, "a").await;
    assert_eq!(shop.worker().finished("a").await, NOT_PAID);
    shop.provider.customer("pay", "a").await;
    assert_eq!(shop.provider.history("a"), CANCELLED_AND_RELEASED);
}

/// The worker does not poll, so only the end of the first check can cause the second one.
pub(crate) async fn the_cancel_of_an_operator_during_a_check_is_not_lost(shop: Shop) {
    let shop = expiring_after(&shop.waiting(), EXPIRY).without_polling();
    let (replica, operator) = (shop.worker(), shop.front());
    let request = replica.pay_until("check", "a", Plan::WaitAtGate).await;
    cancel(&operator, "a").await;
    shop.provider.open_gate();
    assert_eq!(request.await.unwrap(), "202 unfinished");
    assert_eq!(operator.finished("a").await, NOT_PAID);
    assert_eq!(shop.provider.history("a"), CANCELLED_AND_RELEASED);
}

pub(crate) async fn a_cancelled_order_that_is_paid_is_refunded_instead_of_shipped(shop: Shop) {
    let shop = expiring_after(&shop.waiting(), EXPIRY);
    let front = shop.front();
    front.begin("a").await;
    shop.provider.customer("pay", "a").await;
    cancel(&front, "a").await;
    assert_eq!(shop.worker().finished("a").await, REFUNDED);
    assert_eq!(shop.provider.history("a"), PAID_AND_REFUNDED);
}

#[tokio::test(start_paused = true)]
async fn skip_if_cancelled_has_no_time_limit() {
    let shop = expiring_after(&Shop::paused(), EXPIRY);
    let front = shop.front();
    shop.provider.customer("pay", "a").await;
    front.fail_at("ship", "a", Plan::RefuseConnection).await;
    advance(700 * DAY).await;
    assert_eq!(front.pay("a").await, "201");
}

#[tokio::test(start_paused = true)]
async fn an_open_payment_is_not_cancelled_before_its_expiry() {
    let shop = expiring_after(&Shop::paused(), EXPIRY);
    let replica = shop.worker();
    replica.begin("a").await;
    sleep(EXPIRY.saturating_sub(SECOND)).await;
    assert_eq!(shop.provider.calls("cancelling"), 0);
    sleep(2 * WORKER_INTERVAL).await;
    assert_eq!(shop.provider.history("a"), CANCELLED_AND_RELEASED);
}

#[tokio::test(start_paused = true)]
async fn a_cancel_that_never_works_is_a_failed_check_and_does_not_fill_the_journal() {
    for (plan, cause) in [
        (Plan::ServerError, "still open: 500"),
        (Plan::Decline, "still open"),
    ] {
        let (log, _guard) = Log::begin();
        let shop = expiring_after(&Shop::paused(), Duration::ZERO);
        let replica = shop.worker();
        shop.provider.always("cancel", plan);
        replica.begin("a").await;
        sleep(HOUR).await;

        // Nine checks until the backoff is five minutes, and then at most two in that time.
        let cancels = shop.provider.calls("cancel");
        assert!((12..=33).contains(&cancels), "{cancels}");
        let warnings = log.with("WARN an attempt of a workflow has failed");
        assert_eq!(warnings.len(), cancels);
        assert!(warnings[0].contains(cause), "{warnings:?}");
        replica.failed_with("a", cause).await;
        let journal = replica.journal("a").await;
        assert!(journal.stuck_age >= HOUR, "{:?}", journal.stuck_age);
        assert_eq!(journal.steps.len(), 2);

        shop.provider.always("cancel", Plan::Succeed);
        sleep(6 * MINUTE).await;
        assert_eq!(shop.provider.history("a"), CANCELLED_AND_RELEASED);
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancel_that_has_worked_releases_nothing_until_a_read_confirms_it() {
    let shop = expiring_after(&Shop::paused(), Duration::ZERO);
    let front = shop.front();
    shop.provider.next("check", Plan::Succeed);
    shop.provider.next("check", Plan::ServerError);
    front.begin("a").await;
    assert_eq!(shop.provider.history("a"), "reserve, cancel");
    assert_eq!(shop.worker().finished("a").await, NOT_PAID);
    assert_eq!(shop.provider.calls("cancelling"), 1);
}
