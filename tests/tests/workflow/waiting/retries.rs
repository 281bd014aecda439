//! The retries of a client neither cause nor postpone the checks of a wait, do not disturb an
//! operator, and repeat a failing call only a few times.

use std::time::Duration;

use idempotent_runtime::testing::{Fault, Operation};
use idempotent_tests::{
    provider::Plan,
    service::LEASE,
    shop::{
        Shop,
        checkout::SHIPPED,
        pending::PAID_AND_SHIPPED,
        waiting::{HOUR, MINUTE, SECOND, WORKER_INTERVAL, key_of},
    },
};
use tokio::{
    select,
    time::{Instant, advance, sleep, timeout},
};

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
async fn a_client_that_retries_without_a_pause_does_not_keep_an_operator_from_steering() {
    const MILLISECOND: Duration = Duration::from_millis(1);
    for is_retrying in [false, true] {
        let shop = Shop::paused();
        let (front, distant) = (shop.front(), shop.front());
        let id = key_of(&front.begin("a").await);
        for &operation in Operation::ALL {
            front.link.always(operation, Fault::Delay(MILLISECOND));
            let delay = Fault::Delay(10 * MILLISECOND);
            distant.link.always(operation, delay);
        }
        let retries = async {
            loop {
                assert_eq!(front.pay("a").await, "202 unfinished");
            }
        };
        select! {
            cancelled = distant.runtime.operator().cancel(id) => cancelled.unwrap(),
            () = retries, if is_retrying => {}
        }
        assert!(front.status("a").await.is_cancelled);
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_before_the_next_check_writes_nothing_even_if_it_is_slow_or_its_client_leaves() {
    let shop = Shop::paused();
    let front = shop.front();
    front.begin("a").await;
    advance(10 * MINUTE).await;
    front.begin("a").await;
    let due_at = Instant::now() + front.due_in("a").await;
    let writes = front.journal_writes();

    let slow = front.pay_until("start", "a", Plan::WaitAtGate).await;
    sleep(2 * LEASE).await;
    shop.provider.open_gate();
    assert_eq!(slow.await.unwrap(), "202 unfinished");
    for operation in [Operation::Claim, Operation::Journal] {
        front.link.next(operation, Fault::DelayReply(SECOND / 2));
        drop(timeout(SECOND / 4, front.pay("a")).await);
        sleep(SECOND).await;
    }
    assert_eq!(front.journal_writes(), writes);
    assert_eq!(Instant::now() + front.due_in("a").await, due_at);
}

#[tokio::test(start_paused = true)]
async fn a_retry_that_gets_no_slot_writes_nothing() {
    let shop = Shop::leased().with_settings(|settings| settings.max_in_flight(1));
    let front = shop.front();
    front.fail_at("charge", "a", Plan::LoseReply).await;
    let running = front.pay_until("charge", "b", Plan::WaitAtGate).await;
    let writes = front.journal_writes();
    assert_eq!(front.pay("a").await, "503 overloaded");
    assert_eq!(front.journal_writes(), writes);

    shop.provider.open_gate();
    assert_eq!(running.await.unwrap(), "201");
    assert_eq!(front.pay("a").await, "201");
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
