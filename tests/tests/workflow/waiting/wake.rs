//! A wake-up makes a wait check now.

use std::time::Duration;

use futures_util::future::join_all;
use idempotent_runtime::{
    ErrorKind,
    operator::ParkReason,
    testing::{Fault, Operation},
    workflow::CallSafety,
};
use idempotent_tests::{
    provider::Plan,
    service::LEASE,
    shop::{
        Replica, Shop, ShopVersion,
        checkout::SHIPPED,
        pending::{PAID_AND_SHIPPED, wait_and_ship},
        waiting::{HOUR, MINUTE, SECOND, settle},
    },
    store::key,
};
use tokio::time::{advance, sleep};

/// Leaves the order `a` with a next check that is minutes away. Returns the id of its workflow.
async fn wait_for_long(replica: &Replica) -> String {
    replica.begin("a").await;
    advance(10 * MINUTE).await;
    replica.begin("a").await
}

async fn writes_of_a_wake_up(shop: &Shop, id: &str) -> usize {
    let webhook = shop.front();
    webhook.wake(id).await;
    webhook.commands() - webhook.link.seen(Operation::Read)
}

pub(crate) async fn a_wake_up_makes_a_wait_check_now(shop: Shop) {
    let shop = shop.waiting().without_polling();
    let (front, worker) = (shop.front(), shop.worker());
    let id = front.begin("a").await;
    worker.wake(&id).await;
    shop.provider.wait_for_calls("check", 2).await;

    // The webhook has only the id of the payment, which is the same for each change.
    shop.provider.customer("pay", "a").await;
    worker.wake(&id).await;
    assert_eq!(front.finished("a").await, SHIPPED);
    assert_eq!(shop.provider.history("a"), PAID_AND_SHIPPED);
}

/// The check is the first one of the wait, and the wait is the first step.
pub(crate) async fn a_wake_up_during_a_check_causes_another_check(shop: Shop) {
    let shop = shop.waiting().without_polling().with_script(wait_and_ship);
    let (replica, webhook) = (shop.worker(), shop.front());
    let request = replica.pay_until("check", "a", Plan::WaitAtGate).await;
    shop.provider.customer("pay", "a").await;
    webhook.wake(&webhook.workflow_id("a").await).await;
    assert!(webhook.journal("a").await.is_running);
    shop.provider.open_gate();

    assert_eq!(request.await.unwrap(), "202 unfinished");
    assert_eq!(webhook.finished("a").await, SHIPPED);
    assert_eq!(shop.checks(), 2);
}

pub(crate) async fn a_wake_up_needs_no_poll_if_the_reply_to_the_release_is_lost(shop: Shop) {
    let shop = shop.waiting().without_polling().with_script(wait_and_ship);
    let (replica, webhook) = (shop.worker(), shop.front());
    let request = replica.pay_until("check", "a", Plan::WaitAtGate).await;
    shop.provider.customer("pay", "a").await;
    webhook.webhook("a").await;
    // The circuit breaker repeats the write once.
    for _ in 0..2 {
        replica.link.next(Operation::Journal, Fault::LoseReply);
    }
    shop.provider.open_gate();

    assert_eq!(request.await.unwrap(), "202 unfinished");
    assert_eq!(webhook.finished("a").await, SHIPPED);
    assert_eq!(shop.checks(), 2);
}

pub(crate) async fn a_wake_up_reaches_an_owner_whose_lease_has_ended(shop: Shop) {
    let shop = shop.waiting().without_polling();
    let frozen = shop.with_settings(|settings| settings.lease(LEASE)).front();
    let webhook = shop.front();
    let request = frozen.pay_until("check", "a", Plan::WaitAtGate).await;
    frozen.let_lease_end("a", &webhook).await;
    shop.provider.customer("pay", "a").await;
    webhook.wake(&webhook.workflow_id("a").await).await;
    assert_eq!(webhook.due_in("a").await, Duration::ZERO);

    frozen.reconnect().await;
    shop.provider.open_gate();
    assert_eq!(request.await.unwrap(), "202 unfinished");
    frozen.runtime.drain(MINUTE).await.unwrap();
    assert_eq!(webhook.due_in("a").await, Duration::ZERO);
    assert_eq!(webhook.status("a").await.lost_attempts, 0);
}

pub(crate) async fn a_wake_up_during_the_last_check_does_not_disturb_the_attempt(shop: Shop) {
    let shop = shop.waiting();
    let (front, webhook) = (shop.front(), shop.front());
    let id = front.begin("a").await;
    shop.provider.customer("pay", "a").await;
    webhook.wake(&id).await;
    let request = front.pay_until("check", "a", Plan::WaitAtGate).await;
    webhook.wake(&id).await;
    shop.provider.open_gate();
    assert_eq!(request.await.unwrap(), "201");
    assert_eq!(shop.checks(), 2);
}

pub(crate) async fn concurrent_wake_ups_ship_once(shop: Shop) {
    let shop = shop.waiting().without_polling();
    let replicas = [shop.worker(), shop.worker(), shop.worker()];
    let id = replicas[0].begin("a").await;
    let storm = || join_all(replicas.iter().cycle().take(12).map(|it| it.wake(&id)));
    storm().await;
    shop.provider.customer("pay", "a").await;
    storm().await;
    assert_eq!(replicas[0].finished("a").await, SHIPPED);
    assert_eq!(shop.provider.calls("ship"), 1);
}

pub(crate) async fn an_unknown_malformed_or_closed_id_is_no_error(shop: Shop) {
    let shop = shop.waiting();
    let front = shop.front();
    shop.provider.customer("pay", "a").await;
    assert_eq!(front.pay("a").await, "201");
    let closed = front.workflow_id("a").await;
    let unknown = format!("request:{}", key(1));
    let long = "x".repeat(100_000);
    for id in [&closed, &unknown, &long, "pi_1", "", "request:", "a\0\n"] {
        assert_eq!(writes_of_a_wake_up(&shop, id).await, 0, "{id:.80}");
    }
    assert_eq!(front.pay("a").await, "201 replay");
    assert_eq!(front.runtime.operator().find(key(1)).await.unwrap(), None);
}

/// The reads of the provider lag behind its webhook, or `wake` is called before a commit.
pub(crate) async fn a_wake_up_that_comes_before_its_change_can_be_read_is_not_used_up(shop: Shop) {
    let shop = shop.with_defaults().with_script(wait_and_ship);
    let front = shop.front();
    for (order, lag) in [("a", SECOND / 20), ("b", 2 * SECOND), ("c", 30 * SECOND)] {
        front.begin(order).await;
        advance(3 * HOUR).await;
        let id = front.begin(order).await;
        let replica = shop.worker();
        replica.wake(&id).await;
        sleep(lag).await;
        shop.provider.customer("pay", order).await;
        sleep(MINUTE.saturating_sub(lag)).await;
        assert_eq!(shop.provider.history(order), "pay, ship", "{lag:?}");
    }
}

pub(crate) async fn a_wake_up_costs_four_checks_within_a_minute_and_the_schedule_continues(
    shop: Shop,
) {
    let shop = shop.with_defaults().with_script(wait_and_ship);
    let id = wait_for_long(&shop.front()).await;
    let replica = shop.worker();
    for _ in 0..2 {
        let before = shop.checks();
        replica.wake(&id).await;
        sleep(MINUTE).await;
        assert_eq!(shop.checks() - before, 4);
        assert!(replica.due_in("a").await > 3 * MINUTE);
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_cannot_run_the_workflow_makes_it_due_for_the_others() {
    let shop = Shop::paused();
    let unaware = shop.with_version(ShopVersion::OnlyTopUps).worker();
    let drained = shop.worker();
    drained.runtime.drain(MINUTE).await.unwrap();
    let front = shop.front();
    let id = wait_for_long(&front).await;
    for webhook in [shop.front(), unaware, drained] {
        let checks = shop.checks();
        webhook.wake(&id).await;
        settle().await;
        assert_eq!(shop.checks(), checks);
        assert_eq!(front.due_in("a").await, Duration::ZERO);
        front.begin("a").await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_takeover_clears_a_wake_up_so_that_the_next_one_counts() {
    let shop = Shop::paused().without_polling();
    let (replica, webhook) = (shop.worker(), shop.front());
    let id = wait_for_long(&replica).await;
    shop.hold_next_check();
    replica.wake(&id).await;
    settle().await;
    for checks in 4..=6 {
        assert_eq!(writes_of_a_wake_up(&shop, &id).await, 1);
        shop.hold_next_check();
        shop.provider.open_gate();
        settle().await;
        assert_eq!(shop.checks(), checks);
    }
    shop.provider.open_gate();
    settle().await;
    assert_eq!(shop.checks(), 6);
    assert!(webhook.due_in("a").await > SECOND);
}

#[tokio::test(start_paused = true)]
async fn a_wake_up_that_races_the_commands_of_an_attempt_is_not_lost() {
    const COMMAND_TIME: Duration = Duration::from_millis(20);
    // The request makes the first check, no check, or a later check.
    for since_last_check in [None, Some(Duration::ZERO), Some(10 * MINUTE)] {
        for delay in (0..200).step_by(3).map(Duration::from_millis) {
            let shop = Shop::paused().without_polling();
            let (replica, webhook) = (shop.worker(), shop.worker());
            // The id depends only on the request.
            let id = Shop::paused().front().begin("a").await;
            if let Some(time) = since_last_check {
                wait_for_long(&replica).await;
                advance(time).await;
            }
            replica.link.down(Fault::Delay(COMMAND_TIME));
            webhook.link.down(Fault::DelayReply(COMMAND_TIME * 3 / 4));
            let request = tokio::spawn(replica.pay("a"));
            sleep(delay).await;
            shop.provider.customer("pay", "a").await;
            webhook.wake(&id).await;

            let response = request.await.unwrap();
            assert!(response.starts_with("20"), "{delay:?}: {response}");
            sleep(SECOND).await;
            assert_eq!(shop.provider.calls("ship"), 1, "{delay:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_payment_and_its_webhook_before_the_wait_are_found_by_the_first_check() {
    let shop = Shop::paused();
    let front = shop.front();
    for point in ["start", "reserve"] {
        let request = front.pay_until(point, point, Plan::WaitAtGate).await;
        shop.provider.customer("pay", point).await;
        let id = front.workflow_id(point).await;
        assert_eq!(writes_of_a_wake_up(&shop, &id).await, 0);
        shop.provider.open_gate();
        assert_eq!(request.await.unwrap(), "201");
    }
}

#[tokio::test(start_paused = true)]
async fn a_wake_up_writes_nothing_if_the_last_step_is_no_open_wait() {
    let shop = Shop::paused();
    let front = shop.front();
    for (step, plan) in [
        ("reserve", Plan::LoseReply),
        ("paid", Plan::LoseReply),
        ("ship", Plan::LoseReply),
    ] {
        shop.provider.customer("pay", step).await;
        front.fail_at(step, step, plan).await;
        let id = front.workflow_id(step).await;
        assert_eq!(writes_of_a_wake_up(&shop, &id).await, 0, "{step}");
        assert!(front.due_in(step).await > Duration::ZERO, "{step}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_wake_up_writes_nothing_if_the_journal_is_woken_or_paused() {
    let shop = Shop::paused();
    let front = shop.front();
    let id = front.begin("a").await;
    assert_eq!(writes_of_a_wake_up(&shop, &id).await, 1);
    assert_eq!(writes_of_a_wake_up(&shop, &id).await, 0, "made due");

    front.begin("a").await;
    advance(MINUTE).await;
    assert_eq!(writes_of_a_wake_up(&shop, &id).await, 1, "due by itself");
    assert_eq!(writes_of_a_wake_up(&shop, &id).await, 0, "due and woken");

    let _request = front.pay_until("check", "a", Plan::WaitAtGate).await;
    assert_eq!(writes_of_a_wake_up(&shop, &id).await, 1);
    assert_eq!(writes_of_a_wake_up(&shop, &id).await, 0, "woken");

    let id = front.begin("b").await;
    let operator = front.runtime.operator();
    operator.pause(front.id("b").await).await.unwrap();
    assert_eq!(writes_of_a_wake_up(&shop, &id).await, 0, "paused");
}

#[tokio::test(start_paused = true)]
async fn a_wake_up_writes_nothing_if_the_journal_is_parked() {
    let shop = Shop::paused().with_script(async |attempt| {
        let (provider, order) = (attempt.provider, attempt.order);
        let send = |_key| provider.send("charge", None, order);
        let charge = attempt
            .steps
            .call("charge", order, CallSafety::AtMostOnce, send);
        charge.await?;
        wait_and_ship(attempt).await
    });
    let replica = shop.worker();
    shop.provider.next("charge", Plan::LoseReply);
    replica.pay("a").await;
    assert_eq!(replica.parked("a").await, ParkReason::NeedsDecision);
    let id = replica.workflow_id("a").await;
    assert_eq!(writes_of_a_wake_up(&shop, &id).await, 0);
}

#[tokio::test(start_paused = true)]
async fn ten_thousand_wake_ups_during_a_check_cost_one_write_and_one_check() {
    let shop = Shop::paused().without_polling();
    let (front, webhook) = (shop.worker(), shop.worker());
    let request = front.pay_until("check", "a", Plan::WaitAtGate).await;
    let id = front.workflow_id("a").await;
    shop.provider.customer("pay", "a").await;
    for _ in 0..10_000 {
        webhook.wake(&id).await;
    }
    assert_eq!(webhook.journal_writes(), 1);

    // Further wake-ups do not keep the journal from closing.
    shop.provider.open_gate();
    request.await.unwrap();
    for _ in 0..100 {
        webhook.wake(&id).await;
    }
    assert_eq!(front.pay("a").await, "201 replay");
    assert_eq!(shop.checks(), 2);
    assert_eq!(shop.provider.history("a"), PAID_AND_SHIPPED);
}

#[tokio::test(start_paused = true)]
async fn a_wake_up_ends_the_backoff_after_a_failed_check() {
    let shop = Shop::paused();
    let front = shop.front();
    shop.provider.always("check", Plan::LoseReply);
    let id = front.begin("a").await;
    front.wake(&id).await;
    assert_eq!(front.due_in("a").await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_wake_up_during_a_check_that_fails_causes_another_check() {
    let shop = Shop::paused();
    let front = shop.front();
    let request = front.pay_until("check", "a", Plan::Hang).await;
    front.wake(&front.workflow_id("a").await).await;
    request.await.unwrap();
    assert_eq!(front.due_in("a").await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_wake_up_of_an_earlier_wait_does_not_end_the_backoff_of_a_call() {
    let shop = Shop::paused();
    let front = shop.front();
    shop.provider.customer("pay", "a").await;
    shop.provider.next("ship", Plan::ServerError);
    let request = front.pay_until("check", "a", Plan::WaitAtGate).await;
    front.wake(&front.workflow_id("a").await).await;
    shop.provider.open_gate();
    assert_eq!(request.await.unwrap(), "502 workflow-failed");
    assert!(front.due_in("a").await > Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_wake_up_after_a_crash_makes_the_local_worker_take_over_and_check_once() {
    let shop = Shop::paused().without_polling();
    let worker = shop.worker();
    shop.crash_at("check", "a").await;
    sleep(LEASE).await;
    worker.wake(&worker.workflow_id("a").await).await;
    settle().await;
    assert_eq!(shop.checks(), 2);
    assert!(worker.due_in("a").await > SECOND);
}

#[tokio::test(start_paused = true)]
async fn neither_a_wake_up_nor_a_retry_changes_the_backoff_after_crashes() {
    let shop = Shop::paused().without_polling();
    let replica = shop.worker();
    for _ in 0..3 {
        shop.crash_at("check", "a").await;
        sleep(LEASE).await;
    }
    let backoff = replica.due_in("a").await;
    assert!(backoff > 10 * SECOND, "{backoff:?}");

    replica.wake(&replica.workflow_id("a").await).await;
    assert_eq!(replica.due_in("a").await, backoff);
    assert!(replica.pay("a").await.starts_with("409"));
    assert_eq!(shop.checks(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_wake_up_fails_with_the_store_and_can_be_repeated() {
    for (operation, fault) in [
        (Operation::Read, Fault::Fail),
        (Operation::Read, Fault::Hang),
        (Operation::Journal, Fault::Fail),
        (Operation::Journal, Fault::LoseReply),
        (Operation::Journal, Fault::Late(SECOND)),
    ] {
        let shop = Shop::paused().without_polling();
        let replica = shop.worker();
        let id = wait_for_long(&replica).await;
        shop.provider.customer("pay", "a").await;
        replica.link.always(operation, fault);
        let error = replica.runtime.wake(&id).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Store, "{operation:?} {fault:?}");

        replica.reconnect().await;
        replica.wake(&id).await;
        sleep(2 * SECOND).await;
        let history = shop.provider.history("a");
        assert_eq!(history, PAID_AND_SHIPPED, "{operation:?} {fault:?}");
        assert_eq!(replica.pay("a").await, "201 replay");
    }
}

#[tokio::test(start_paused = true)]
async fn a_wake_up_survives_one_lost_reply() {
    let shop = Shop::paused().without_polling();
    let replica = shop.worker();
    let id = wait_for_long(&replica).await;
    replica.link.next(Operation::Journal, Fault::LoseReply);
    replica.wake(&id).await;
    settle().await;
    assert_eq!(shop.checks(), 3);
}

#[tokio::test(start_paused = true)]
async fn woken_journals_wait_for_a_slot_of_the_worker() {
    let shop = Shop::paused()
        .with_script(wait_and_ship)
        .without_polling()
        .with_settings(|settings| settings.workflows(|workflows| workflows.worker_concurrency(2)));
    let replica = shop.worker();
    let mut ids = Vec::new();
    for order in ["a", "b", "c", "d", "e"] {
        ids.push(replica.begin(order).await);
    }
    advance(HOUR / 2).await;
    shop.provider.always("check", Plan::WaitAtGate);
    for id in &ids {
        replica.wake(id).await;
    }
    for checks in [2, 4, 5] {
        settle().await;
        assert_eq!(shop.checks(), ids.len() + checks);
        shop.provider.open_gate();
    }
}
