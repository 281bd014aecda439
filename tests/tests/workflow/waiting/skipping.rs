//! Time spent waiting is not lateness, and some calls are safe to repeat.

use std::time::Duration;

use idempotent_runtime::operator::Decision;
use idempotent_tests::{
    provider::{DAY, Plan},
    service::LEASE,
    shop::{
        Shop,
        checkout::{NOT_PAID, SHIP_WITHIN, SHIPPED},
        pending::{CANCELLED_AND_RELEASED, EXPIRY, PAID_AND_REFUNDED, wait_and_ship},
        waiting::{MINUTE, SECOND, key_of},
    },
};
use tokio::time::{advance, sleep};

const ALMOST_TOO_LATE: Duration = SHIP_WITHIN.saturating_sub(SECOND);

pub(crate) async fn time_spent_waiting_does_not_count_for_skip_after(shop: Shop) {
    let shop = shop.with_defaults();
    let front = shop.front();
    for (order, delay, response) in [
        ("in-time", ALMOST_TOO_LATE, "201"),
        ("too-late", SHIP_WITHIN + SECOND, "200"),
    ] {
        front.begin(order).await;
        advance(3 * DAY).await;
        shop.provider.customer("pay", order).await;
        front.fail_at("ship", order, Plan::RefuseConnection).await;
        advance(delay).await;
        assert_eq!(front.pay(order).await, response);
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_that_never_said_not_yet_does_not_extend_skip_after() {
    let shop = Shop::paused();
    let front = shop.front();
    front.fail_at("reserve", "late", Plan::LoseReply).await;
    shop.provider.next("check", Plan::LoseReply);
    front.begin("failed").await;
    shop.crash_at("check", "crashed").await;
    advance(SHIP_WITHIN + SECOND).await;

    for order in ["late", "failed", "crashed"] {
        shop.provider.customer("pay", order).await;
        assert_eq!(front.pay(order).await, "200", "{order}");
        assert_eq!(shop.provider.history(order), PAID_AND_REFUNDED);
    }
}

#[tokio::test(start_paused = true)]
async fn skip_after_counts_from_the_end_of_the_last_wait_that_said_not_yet() {
    let shop = Shop::paused().with_script(async |mut attempt| {
        attempt.payment(Duration::MAX).await?;
        attempt.provider.pass("between", attempt.order).await?;
        wait_and_ship(attempt).await
    });
    let front = shop.front();
    for (order, second_wait, response) in [("at-once", "pay", "200"), ("waits", "debit", "201")] {
        front.begin(order).await;
        shop.provider.customer("pay", order).await;
        front.webhook(order).await;
        front.fail_at("between", order, Plan::LoseReply).await;
        advance(SHIP_WITHIN + SECOND).await;
        shop.provider.customer(second_wait, order).await;
        if second_wait == "debit" {
            front.begin(order).await;
            shop.provider.customer("pay", order).await;
            front.webhook(order).await;
        }
        assert_eq!(front.pay(order).await, response, "{order}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_not_yet_counts_although_later_checks_fail_or_crash() {
    let shop = Shop::paused();
    let front = shop.front();
    front.begin("a").await;
    shop.provider.next("check", Plan::LoseReply);
    front.check_again("a").await;
    front.webhook("a").await;
    shop.crash_at("check", "a").await;
    advance(DAY).await;
    shop.provider.customer("pay", "a").await;
    assert_eq!(front.pay("a").await, "201");
}

#[tokio::test(start_paused = true)]
async fn skip_after_counts_from_the_decision_that_ends_a_wait() {
    let shop = Shop::paused();
    let front = shop.front();
    let id = key_of(&front.begin("a").await);
    advance(DAY).await;
    front.runtime.operator().pause(id).await.unwrap();
    advance(DAY).await;
    front.decide("a", Decision::step_result("Paid")).await;
    front.runtime.operator().resume(id).await.unwrap();
    advance(ALMOST_TOO_LATE).await;
    assert_eq!(front.pay("a").await, "201");
}

#[tokio::test(start_paused = true)]
async fn skip_after_of_a_started_workflow_counts_from_its_first_step() {
    let shop = Shop::paused();
    shop.provider.customer("pay", "a").await;
    shop.front().start("a").await;
    advance(DAY).await;
    assert_eq!(shop.worker().ended("a").await, SHIPPED);
}

#[tokio::test(start_paused = true)]
async fn a_wait_moves_neither_the_opening_nor_the_provider_keys() {
    let shop = Shop::paused();
    let front = shop.front();
    front.begin("a").await;
    let before = front.journal("a").await;
    advance(30 * DAY).await;
    shop.provider.customer("pay", "a").await;
    front.fail_at("ship", "a", Plan::LoseReply).await;

    let after = front.journal("a").await;
    assert_eq!(after.opened_at, before.opened_at);
    assert_eq!(after.steps[0], before.steps[0]);
    assert_eq!(front.pay("a").await, "201");
    assert_eq!(shop.provider.history("a"), "reserve, pay, ship");
}

#[tokio::test(start_paused = true)]
async fn a_call_that_is_safe_to_repeat_is_sent_again_after_any_time() {
    let shop = Shop::paused();
    let front = shop.front();
    front.begin("a").await;
    advance(EXPIRY).await;
    shop.crash_at("cancel", "a").await;
    sleep(LEASE).await;
    front.fail_at("cancelling", "a", Plan::LoseReply).await;
    assert!(front.journal("a").await.step_in_doubt().is_some());
    assert!(front.due_in("a").await < MINUTE);
    advance(700 * DAY).await;

    assert_eq!(shop.worker().finished("a").await, NOT_PAID);
    assert_eq!(shop.provider.calls("cancelling"), 3);
    assert_eq!(shop.provider.history("a"), CANCELLED_AND_RELEASED);
}
