//! The retries of a client neither cause nor postpone the checks of a wait, and repeat a failing call
//! only a few times.

use std::time::Duration;

use idempotent_tests::{
    provider::Plan,
    shop::{
        Shop,
        checkout::SHIPPED,
        pending::PAID_AND_SHIPPED,
        waiting::{HOUR, MINUTE, SECOND, WORKER_INTERVAL},
    },
};
use tokio::time::{Instant, advance, sleep};

pub(crate) async fn retries_cause_no_check(shop: Shop) {
    let shop = shop.waiting().without_polling();
    let replicas = [shop.front(), shop.front()];
    let began = Instant::now();
    for replica in replicas.iter().cycle().take(10) {
        assert_eq!(replica.pay("a").await, "202 unfinished");
    }
    // On a slow machine, further checks have become due.
    let due_checks = 1 + began.elapsed().as_secs() / WORKER_INTERVAL.as_secs();
    assert!(shop.checks() as u64 <= due_checks, "{}", shop.checks());
}

pub(crate) async fn a_retry_does_not_swallow_a_wake_up(shop: Shop) {
    let shop = shop.waiting().without_polling();
    let (front, webhook) = (shop.front(), shop.front());
    let id = front.begin("a").await;
    let retry = front.pay_until("start", "a", Plan::WaitAtGate).await;
    webhook.wake(&id).await;
    shop.provider.open_gate();
    assert_eq!(retry.await.unwrap(), "202 unfinished");
    webhook.idle("a").await;
    assert_eq!(webhook.due_in("a").await, Duration::ZERO);

    shop.provider.customer("pay", "a").await;
    assert_eq!(shop.worker().finished("a").await, SHIPPED);
    assert_eq!(shop.provider.history("a"), PAID_AND_SHIPPED);
}

#[tokio::test(start_paused = true)]
async fn retries_do_not_postpone_the_next_check_and_make_it_when_it_is_due() {
    let shop = Shop::paused();
    let front = shop.front();
    front.begin("a").await;
    advance(10 * MINUTE).await;
    front.begin("a").await;
    let due_at = Instant::now() + front.due_in("a").await;
    while Instant::now() < due_at {
        front.begin("a").await;
        assert_eq!(Instant::now() + front.due_in("a").await, due_at);
        sleep(7 * SECOND).await;
    }
    assert_eq!(shop.checks(), 2);

    shop.provider.customer("pay", "a").await;
    assert_eq!(front.pay("a").await, "201");
}

#[tokio::test(start_paused = true)]
async fn retries_keep_the_backoff_the_error_and_the_stuck_age_of_a_failed_check() {
    let shop = Shop::paused();
    let front = shop.front();
    shop.provider.always("check", Plan::LoseReply);
    for _ in 0..10 {
        advance(HOUR).await;
        front.begin("a").await;
    }
    let backoff = front.due_in("a").await;
    for _ in 0..10 {
        sleep(SECOND).await;
        front.begin("a").await;
    }
    assert_eq!(shop.checks(), 10);
    assert_eq!(front.due_in("a").await + 10 * SECOND, backoff);
    assert_eq!(front.journal("a").await.stuck_age, 9 * HOUR + 10 * SECOND);
    front.failed_with("a", "the reply is lost").await;
}

#[tokio::test(start_paused = true)]
async fn after_ten_failures_of_a_call_a_retry_waits_for_the_backoff() {
    let shop = Shop::leased();
    let front = shop.front();
    shop.provider.always("charge", Plan::LoseReply);
    for _ in 0..10 {
        assert!(front.pay("a").await.starts_with("502"));
    }
    let writes = front.journal_writes();
    for _ in 0..100 {
        assert_eq!(front.pay("a").await, "409 in-flight");
    }
    assert_eq!(shop.provider.calls("charge"), 10);
    assert_eq!(front.journal_writes(), writes);

    shop.provider.always("charge", Plan::Succeed);
    advance(5 * MINUTE).await;
    assert_eq!(front.pay("a").await, "201");
    assert_eq!(shop.provider.all_effects(), "charge 5, ship 5");
}
