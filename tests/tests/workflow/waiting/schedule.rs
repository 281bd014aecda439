//! When a wait checks, and when a check is late.

use std::{collections::HashSet, time::Duration};

use idempotent_runtime::MemoryStore;
use idempotent_tests::{
    provider::{DAY, Plan},
    service::LEASE,
    shop::{
        INTERVAL, Shop,
        checkout::{NOT_PAID, SHIPPED},
        pending::{CANCELLED_AND_RELEASED, EXPIRY, checkout, wait_and_ship},
        waiting::{HOUR, MINUTE, SECOND, WORKER_INTERVAL},
    },
};
use tokio::time::{Instant, advance, sleep, sleep_until};

const MILLISECOND: Duration = Duration::from_millis(1);

#[tokio::test(start_paused = true)]
async fn a_payment_that_is_open_for_a_day_costs_about_40_reads() {
    let shop = Shop::on(MemoryStore::new())
        .with_defaults()
        .with_script(async |attempt| checkout(attempt, DAY).await);
    let replica = shop.worker();
    let began = Instant::now();
    replica.begin("a").await;
    sleep(DAY + MINUTE).await;

    assert_eq!(replica.finished("a").await, NOT_PAID);
    assert!((35..=55).contains(&shop.checks()), "{}", shop.checks());
    assert_eq!(shop.provider.call_times("check")[0], began);
    let late = shop.provider.call_times("late");
    assert_eq!(late.len(), 1);
    assert!((DAY..=DAY + WORKER_INTERVAL).contains(&(late[0] - began)));
}

#[tokio::test(start_paused = true)]
async fn the_next_check_follows_after_half_of_the_wait_between_5_s_and_an_hour_with_jitter() {
    let cases = [
        (Duration::ZERO, 5 * SECOND),
        (4 * SECOND, 5 * SECOND),
        (MINUTE, 30 * SECOND),
        (HOUR, 30 * MINUTE),
        (2 * HOUR, HOUR),
        (30 * DAY, HOUR),
    ];
    for (waited, expected) in cases {
        let front = Shop::paused().with_script(wait_and_ship).front();
        front.begin("a").await;
        advance(waited).await;
        let mut intervals = HashSet::new();
        let id = front.id("a").await;
        for _ in 0..20 {
            // Unlike a wake-up, this causes only one check.
            front.runtime.operator().resume(id).await.unwrap();
            front.begin("a").await;
            intervals.insert(front.due_in("a").await);
        }
        let allowed = (expected * 9 / 10).max(5 * SECOND)..=expected;
        let is_allowed = intervals.iter().all(|interval| allowed.contains(interval));
        assert!(is_allowed, "{waited:?}: {intervals:?}");
        assert!(intervals.len() > 1 || expected == 5 * SECOND, "{waited:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_short_worker_interval_shortens_the_first_intervals() {
    let front = Shop::leased().waiting().front();
    front.begin("a").await;
    assert_eq!(front.due_in("a").await, INTERVAL);
}

#[tokio::test(start_paused = true)]
async fn a_check_is_due_at_the_end_of_the_expiry_and_is_the_first_late_one() {
    let shop = Shop::paused();
    let front = shop.front();
    shop.provider.customer("debit", "a").await;
    front.begin("a").await;
    advance(EXPIRY.saturating_sub(MILLISECOND)).await;
    front.begin("a").await;
    assert_eq!(shop.provider.calls("late"), 0);
    assert_eq!(front.due_in("a").await, MILLISECOND);

    advance(MILLISECOND).await;
    front.begin("a").await;
    assert_eq!(shop.provider.calls("late"), 1);
    assert!(front.due_in("a").await > EXPIRY / 4);
}

#[tokio::test(start_paused = true)]
async fn a_late_check_follows_at_once_if_the_expiry_ends_during_a_check() {
    let shop = Shop::paused();
    let front = shop.front();
    front.begin("a").await;
    advance(EXPIRY.saturating_sub(SECOND)).await;
    let request = front.pay_until("check", "a", Plan::WaitAtGate).await;
    sleep(10 * SECOND).await;
    shop.provider.open_gate();
    assert_eq!(request.await.unwrap(), "202 unfinished");

    assert_eq!(shop.provider.calls("late"), 0);
    assert_eq!(front.due_in("a").await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn the_expiry_counts_from_the_first_write_of_the_wait() {
    let shop = Shop::paused();
    let front = shop.front();
    front.fail_at("reserve", "a", Plan::LoseReply).await;
    advance(2 * EXPIRY).await;
    front.begin("a").await;
    advance(EXPIRY.saturating_sub(SECOND)).await;
    front.begin("a").await;
    assert_eq!(shop.provider.calls("late"), 0);
    advance(SECOND).await;
    assert_eq!(front.pay("a").await, "402");
}

#[tokio::test(start_paused = true)]
async fn no_crash_restarts_the_expiry() {
    let shop = Shop::paused();
    let began = Instant::now();
    for _ in 0..3 {
        shop.crash_at("check", "a").await;
        sleep(LEASE + 5 * MINUTE).await;
    }
    sleep_until(began + EXPIRY).await;
    assert_eq!(shop.provider.calls("late"), 0);
    assert_eq!(shop.front().pay("a").await, "402");
    assert_eq!(shop.provider.history("a"), CANCELLED_AND_RELEASED);
}

#[tokio::test(start_paused = true)]
async fn a_wait_keeps_the_expiry_of_its_first_attempt() {
    let expiry = Instant::now() + EXPIRY;
    let shop = Shop::paused().with_script(async move |attempt| {
        checkout(attempt, expiry.saturating_duration_since(Instant::now())).await
    });
    let replica = shop.worker();
    replica.begin("a").await;
    sleep_until(expiry - SECOND).await;
    assert_eq!(shop.provider.calls("late"), 0);
    sleep(MINUTE).await;
    assert_eq!(replica.finished("a").await, NOT_PAID);
}

#[tokio::test(start_paused = true)]
async fn only_the_check_ends_a_wait() {
    let shop = Shop::paused();
    let replica = shop.worker();
    replica.begin("a").await;
    shop.provider.customer("debit", "a").await;
    for month in 1..=12 {
        advance(30 * DAY).await;
        shop.provider.wait_for_calls("late", month).await;
        sleep(SECOND).await;
    }
    assert_eq!(replica.status("a").await.parked, None);

    shop.provider.customer("pay", "a").await;
    sleep(HOUR).await;
    assert_eq!(replica.finished("a").await, SHIPPED);
    assert_eq!(shop.provider.history("a"), "reserve, debit, pay, ship");
}
