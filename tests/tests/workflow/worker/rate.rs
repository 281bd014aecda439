//! A workflow with a rate: how many attempts begin, and which journals go first.

use std::time::Duration;

use idempotent_runtime::{
    Caller, ErrorKind, IdempotencyRuntime, MemoryStore,
    testing::{Fault, Operation},
};
use idempotent_tests::{
    provider::{Plan, is_refused},
    shop::{
        Replica, Shop, ShopVersion,
        checkout::{Checkout, NOT_PAID, SHIPPED},
        waiting::{HOUR, MINUTE, SECOND, settle},
    },
};
use tokio::time::sleep;

use super::backlog::{billing, start_many};

/// A shop with default settings, whose checkouts only charge.
fn with_rate(attempts: u32, period: Duration) -> Shop {
    let shop = billing(&Shop::paused());
    shop.with_builder(move |builder| builder.worker_rate::<Checkout>(attempts, period))
}

/// The most charges that have begun within any span of this length.
fn most_within(shop: &Shop, span: Duration) -> usize {
    let times = shop.provider.call_times("charge");
    let within = |first: usize| times[first..].partition_point(|time| *time - times[first] < span);
    (0..times.len()).map(within).max().unwrap()
}

/// The number of charges that have begun before the last charge of this order.
fn place_of(shop: &Shop, order: &str) -> usize {
    let mut calls = shop.provider.log();
    calls.retain(|call| call.operation == "charge");
    let place = calls.iter().rposition(|call| call.order.number == order);
    place.unwrap()
}

const FAILING_CALLS: usize = 30;

/// Leaves so many calls that stay in doubt that one of them always waits for a turn.
pub(super) async fn leave_failing_calls(shop: &Shop, front: &Replica) {
    for order in (0..FAILING_CALLS).map(|number| format!("poison{number}")) {
        let charge = format!("charge {order}");
        shop.provider.always(&charge, Plan::ServerError);
        assert_eq!(front.pay(&order).await, "502 workflow-failed");
    }
}

async fn open_journals(replica: &Replica) -> usize {
    replica
        .runtime
        .operator()
        .journal_stats()
        .await
        .unwrap()
        .open
}

#[tokio::test(start_paused = true)]
async fn a_backlog_keeps_to_the_rate_and_uses_all_of_it() {
    for (rate, jobs) in [(5, 400), (500, 1500)] {
        let shop = with_rate(rate.try_into().unwrap(), SECOND);
        // The worker gets each key twice: from its own process, and from the list.
        let worker = shop.worker();
        start_many(&worker, "job", jobs).await;
        let needed = SECOND * u32::try_from(jobs / rate).unwrap();
        sleep(needed + 5 * SECOND).await;
        assert_eq!(shop.provider.calls("charge"), jobs);
        assert_eq!(most_within(&shop, SECOND), rate);
        assert_eq!(open_journals(&worker).await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn no_period_has_more_attempts_than_the_rate_allows() {
    for (attempts, period) in [(15, SECOND), (25, SECOND), (101, SECOND), (1, SECOND / 100)] {
        let shop = with_rate(attempts, period);
        start_many(&shop.front(), "job", 250).await;
        let _worker = shop.worker();
        sleep(MINUTE).await;
        assert_eq!(shop.provider.calls("charge"), 250);
        let most = u32::try_from(most_within(&shop, period)).unwrap();
        assert!(
            (attempts * 9 / 10..=attempts).contains(&most),
            "{most} of {attempts}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_rejected_call_is_not_skipped_because_of_the_backlog() {
    let shop = with_rate(1, SECOND).with_script(async |mut attempt| {
        let charge = attempt.call("charge").no_effect_if(is_refused);
        let charged = charge.skip_after(MINUTE).await?;
        Ok(if charged.is_ok() { SHIPPED } else { NOT_PAID })
    });
    let front = shop.front();
    start_many(&front, "first", 1).await;
    settle().await;
    start_many(&front, "job", 200).await;
    shop.provider.next("charge first0", Plan::RefuseConnection);
    let _worker = shop.worker();
    sleep(5 * MINUTE).await;
    assert_eq!(front.ended("first0").await, SHIPPED);
}

#[tokio::test(start_paused = true)]
async fn journals_that_this_version_cannot_read_do_not_stop_the_backlog() {
    let shop = with_rate(1, 30 * SECOND);
    let newer = shop.with_version(ShopVersion::Coupons).front();
    newer
        .fail_at("charge", "newer", Plan::RefuseConnection)
        .await;
    sleep(MINUTE).await;
    let front = shop.front();
    leave_failing_calls(&shop, &front).await;
    start_many(&front, "job", 5).await;
    let _worker = shop.worker();
    sleep(2 * HOUR).await;
    assert_eq!(shop.provider.calls("charge newer"), 1);
    assert_eq!(open_journals(&front).await, FAILING_CALLS + 1);
}

#[tokio::test(start_paused = true)]
async fn each_replica_has_the_whole_rate_and_stale_keys_cost_no_turn() {
    let shop = with_rate(2, SECOND);
    start_many(&shop.front(), "job", 300).await;
    let _workers = [shop.worker(), shop.worker(), shop.worker()];
    sleep(19 * SECOND + 3 * SECOND / 4).await;
    assert_eq!(shop.provider.calls("charge"), 3 * 2 * 20);
}

#[tokio::test(start_paused = true)]
async fn failed_attempts_count_towards_the_rate() {
    let shop = with_rate(5, SECOND);
    shop.provider.always("charge", Plan::RefuseConnection);
    let worker = shop.worker();
    start_many(&worker, "job", 50).await;
    sleep(MINUTE).await;
    assert!(shop.provider.calls("charge") > 150);
    assert_eq!(most_within(&shop, SECOND), 5);
}

#[tokio::test(start_paused = true)]
async fn a_store_that_stalls_causes_no_burst() {
    let shop = with_rate(5, SECOND).with_settings(|settings| settings.store_timeout(5 * SECOND));
    start_many(&shop.front(), "job", 100).await;
    let worker = shop.worker();
    sleep(SECOND).await;
    for seconds in [4, 3, 2, 1] {
        let delay = Fault::Delay(seconds * SECOND);
        worker.link.next(Operation::Read, delay);
    }
    sleep(MINUTE).await;
    assert_eq!(shop.provider.calls("charge"), 100);
    assert_eq!(most_within(&shop, SECOND), 5);
}

#[tokio::test(start_paused = true)]
async fn a_journal_that_waits_for_its_turn_holds_up_nothing() {
    let shop = with_rate(1, HOUR).with_version(ShopVersion::CheckoutsAndTopUps);
    let worker = shop.worker();
    start_many(&worker, "job", 3).await;
    sleep(MINUTE).await;
    assert_eq!(shop.provider.calls("charge"), 1);
    assert!(worker.journals().await.iter().all(|job| !job.is_running));

    // Neither the attempt of a request nor another kind of workflow waits.
    assert_eq!(worker.pay("request").await, "201");
    let top_ups = shop.with_version(ShopVersion::OnlyTopUps);
    let top_ups = top_ups.with_builder(|builder| builder).front();
    top_ups.fail_at("charge", "top-up", Plan::LoseReply).await;
    assert_eq!(top_ups.finished("top-up").await, SHIPPED);
    assert_eq!(shop.provider.calls("charge"), 4);
}

#[tokio::test(start_paused = true)]
async fn waiting_for_a_turn_causes_no_fast_polls() {
    let shop = with_rate(1, 10 * MINUTE);
    start_many(&shop.front(), "job", 20).await;
    let (worker, idle) = (shop.worker(), with_rate(1, HOUR).worker());
    sleep(HOUR).await;
    assert!(shop.provider.calls("charge") >= 6);
    // Apart from its polls, the worker reads each journal a few times.
    let [reads, polls] = [&worker, &idle].map(|replica| replica.link.seen(Operation::Read));
    assert!(reads < polls + 3 * 20, "{reads} against {polls}");
}

pub(crate) async fn a_call_in_doubt_overtakes_the_backlog(shop: Shop) {
    let shop = billing(&shop).with_builder(|builder| builder.worker_rate::<Checkout>(2, SECOND));
    let front = shop.front();
    start_many(&front, "job", 150).await;
    front.fail_at("charge", "doubt", Plan::LoseReply).await;
    let _worker = shop.worker();
    assert_eq!(front.finished("doubt").await, SHIPPED);
    assert!(place_of(&shop, "doubt") < 75);
}

#[tokio::test(start_paused = true)]
async fn a_call_in_doubt_goes_first_even_if_its_takeover_fails() {
    let shop = with_rate(1, 10 * SECOND);
    let front = shop.front();
    start_many(&front, "job", 300).await;
    front.fail_at("charge", "doubt", Plan::LoseReply).await;
    sleep(MINUTE).await;
    start_many(&front, "later", 5).await;
    sleep(MINUTE).await;

    let worker = shop.worker();
    sleep(8 * SECOND).await;
    worker.link.always(Operation::Journal, Fault::Fail);
    sleep(4 * SECOND).await;
    worker.link.heal();
    sleep(MINUTE).await;
    assert_eq!(shop.provider.calls("charge doubt"), 2);
    assert!(place_of(&shop, "doubt") < 5);
}

#[tokio::test(start_paused = true)]
async fn a_woken_wait_goes_first_whichever_replica_has_woken_it() {
    let shop = Shop::paused().with_builder(|builder| builder.worker_rate::<Checkout>(1, MINUTE));
    let front = shop.front();
    start_many(&front, "job", 200).await;
    let worker = shop.worker();
    sleep(10 * MINUTE + 10 * SECOND).await;
    for (order, replica) in [("here", &worker), ("elsewhere", &front)] {
        let id = front.begin(order).await;
        let checks = || shop.provider.calls(&format!("check {order}"));
        assert_eq!(checks(), 1);
        replica.wake(&id).await;
        sleep(MINUTE).await;
        assert_eq!(checks(), 2, "{order}");
        // The early checks that follow a wake-up end.
        sleep(10 * MINUTE).await;
    }
}

#[tokio::test(start_paused = true)]
async fn calls_that_stay_in_doubt_do_not_starve_the_backlog() {
    let shop = with_rate(1, MINUTE);
    let front = shop.front();
    leave_failing_calls(&shop, &front).await;
    start_many(&front, "job", 5).await;
    let _worker = shop.worker();
    sleep(2 * HOUR).await;
    assert_eq!(open_journals(&front).await, FAILING_CALLS);
}

#[tokio::test(start_paused = true)]
async fn the_oldest_journals_still_go_first_after_an_outage() {
    let shop = with_rate(1, SECOND);
    let front = shop.front();
    start_many(&front, "old", 300).await;
    let worker = shop.worker();
    sleep(100 * SECOND).await;
    start_many(&front, "new", 100).await;
    settle().await;
    // The takeover of the next journal fails, and so does the next list.
    worker.link.down(Fault::Fail);
    sleep(10 * SECOND).await;
    worker.link.heal();
    sleep(10 * MINUTE).await;
    let calls = shop.provider.log();
    assert_eq!(calls.len(), 400);
    assert!(
        calls[..300]
            .iter()
            .all(|call| call.order.number.starts_with("old"))
    );
}

#[tokio::test(start_paused = true)]
async fn a_journal_that_a_long_pass_has_missed_does_not_wait_for_its_end() {
    let shop = with_rate(1, SECOND);
    let front = shop.front();
    start_many(&front, "first", 1).await;
    sleep(SECOND).await;
    start_many(&front, "job", 600).await;
    let worker = shop.worker();
    // The circuit breaker repeats the takeover once, so it fails twice.
    for _ in 0..2 {
        worker.link.next(Operation::Journal, Fault::Fail);
    }
    sleep(2 * MINUTE).await;
    let place = place_of(&shop, "first0");
    assert!((1..=70).contains(&place), "{place}");
}

#[tokio::test]
async fn an_impossible_rate_or_an_unregistered_workflow_is_rejected() {
    for (attempts, period, problem) in [
        (0, SECOND, "is 0 attempts in 1s"),
        (5, Duration::ZERO, "use a rate between"),
        (1, 2 * HOUR, "use a rate between"),
        (5, SECOND, "is not registered"),
    ] {
        let builder = IdempotencyRuntime::builder(Caller::shared()).store(MemoryStore::new());
        let builder = builder.worker_rate::<Checkout>(attempts, period);
        let error = builder.build().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Configuration);
        assert!(error.to_string().contains(problem), "{error}");
    }
}
