//! A wait asks again until its check has a result.

use std::{convert::Infallible, ops::Range, time::Duration};

use idempotent_runtime::{
    operator::StepKind,
    testing::{Fault, Operation},
    workflow::StepErrorKind,
};
use idempotent_tests::{
    log::Log,
    provider::{DAY, Plan},
    service::LEASE,
    shop::{
        Shop,
        checkout::SHIPPED,
        pending::{EXPIRY, PAID_AND_SHIPPED, wait_and_ship},
        waiting::{HOUR, MINUTE, SECOND, WORKER_INTERVAL, settle},
    },
    wait::eventually,
};
use tokio::{
    runtime::Handle,
    time::{Instant, advance, sleep},
};

pub(crate) async fn a_paid_order_ships_without_a_webhook_or_a_client(shop: Shop) {
    let shop = shop.waiting();
    let (front, _worker) = (shop.front(), shop.worker());
    front.begin("a").await;
    shop.provider.wait_for_calls("check", 3).await;
    assert_eq!(shop.provider.history("a"), "reserve");

    shop.provider.customer("pay", "a").await;
    assert_eq!(front.finished("a").await, SHIPPED);
    assert_eq!(shop.provider.history("a"), PAID_AND_SHIPPED);
}

pub(crate) async fn a_wait_is_stored_before_its_first_check(shop: Shop) {
    let shop = shop.waiting();
    let as_first_step = shop.with_script(wait_and_ship);
    for (shop, order, position) in [(as_first_step, "a", 0), (shop, "b", 1)] {
        let front = shop.front();
        let request = front.pay_until("check", order, Plan::WaitAtGate).await;
        let steps = front.journal(order).await.steps;
        assert_eq!(steps.len(), position + 1);
        assert_eq!(steps[position].kind, StepKind::Wait);
        shop.provider.open_gate();
        assert_eq!(request.await.unwrap(), "202 unfinished");
    }
}

pub(crate) async fn the_result_of_a_wait_is_final(shop: Shop) {
    let shop = shop.waiting();
    let front = shop.front();
    let id = front.begin("a").await;
    shop.provider.customer("pay", "a").await;
    front.wake(&id).await;
    front.fail_at("ship", "a", Plan::RefuseConnection).await;

    // Another check would now read an open payment.
    shop.provider.customer("bounce", "a").await;
    front.wake(&id).await;
    assert_eq!(front.pay("a").await, "201");
    assert_eq!(shop.checks(), 2);
}

/// There are more journals than the worker has slots, and than a SQL store has connections.
pub(crate) async fn a_waiting_journal_holds_no_slot_connection_or_lease(shop: Shop) {
    let shop = shop
        .waiting()
        .with_settings(|settings| settings.workflows(|workflows| workflows.worker_concurrency(1)));
    let front = shop.front();
    let orders: Vec<_> = (0..12).map(|n| n.to_string()).collect();
    for order in &orders {
        front.begin(order).await;
        front.idle(order).await;
    }
    let _worker = shop.worker();
    for order in &orders {
        let check = format!("check {order}");
        shop.provider.wait_for_calls(&check, 2).await;
    }
}

pub(crate) async fn a_waiting_journal_counts_towards_the_limit_of_its_caller(shop: Shop) {
    let shop = shop.waiting().with_settings(|settings| {
        settings.workflows(|workflows| workflows.max_open_journals_per_caller(2))
    });
    let front = shop.front();
    front.begin("a").await;
    front.begin("b").await;
    assert_eq!(front.pay("c").await, "429 too-many-unfinished");
    assert_eq!(front.pay("a").await, "202 unfinished");
    assert_eq!(front.pay_as("bob", "d").await, "202 unfinished");

    shop.provider.customer("pay", "a").await;
    front.webhook("a").await;
    assert_eq!(front.pay("a").await, "201");
    assert_eq!(front.pay("c").await, "202 unfinished");
}

#[tokio::test(start_paused = true)]
async fn a_slow_store_does_not_make_the_log_call_a_waiting_request_failed() {
    let (log, _guard) = Log::begin();
    let front = Shop::paused().with_script(wait_and_ship).front();
    front.link.next(Operation::Release, Fault::Delay(SECOND));
    assert_eq!(front.pay("a").await, "202 unfinished");
    assert_eq!(log.with("the key is not released yet").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn waiting_journals_cost_no_task_and_no_command_until_they_are_due() {
    let shop = Shop::paused().with_script(wait_and_ship);
    let replica = shop.worker();
    let cost_of_a_minute = async || {
        let before = replica.commands();
        sleep(MINUTE).await;
        let tasks = Handle::current().metrics().num_alive_tasks();
        (replica.commands() - before, tasks)
    };
    let begin = async |orders: Range<u32>| {
        for order in orders {
            replica.begin(&order.to_string()).await;
        }
        advance(HOUR).await;
        sleep(MINUTE).await;
    };
    begin(0..1).await;
    let with_one = cost_of_a_minute().await;
    begin(1..50).await;
    assert_eq!(cost_of_a_minute().await, with_one);
}

#[tokio::test(start_paused = true)]
async fn a_wait_that_was_not_stored_makes_no_check() {
    let shop = Shop::paused().with_script(wait_and_ship);
    let front = shop.front();
    front.link.always(Operation::Journal, Fault::Fail);
    assert_eq!(front.pay("a").await, "503 store-unavailable");
    assert_eq!(shop.checks(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_value_before_the_first_wait_is_stored_with_it() {
    let shop = Shop::paused().with_script(async |attempt| {
        let (provider, order) = (attempt.provider, attempt.order);
        let read = || provider.pass("rate", order);
        attempt.steps.value("rate", &(), read).await?;
        wait_and_ship(attempt).await
    });
    let front = shop.front();
    front.begin("a").await;
    shop.provider.customer("pay", "a").await;
    front.webhook("a").await;
    assert_eq!(front.pay("a").await, "201");
    assert_eq!(shop.provider.calls("rate"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_check_is_cancelled_after_the_call_timeout_and_the_wait_goes_on() {
    let shop = Shop::paused().with_settings(|settings| {
        settings.workflows(|workflows| workflows.call_timeout(7 * SECOND))
    });
    let replica = shop.worker();
    shop.provider.next("check", Plan::Hang);
    let began = Instant::now();
    replica.begin("a").await;
    assert_eq!(began.elapsed().as_secs(), 7);
    replica.failed_with("a", "`payment`").await;

    shop.provider.customer("pay", "a").await;
    assert_eq!(replica.finished("a").await, SHIPPED);
}

#[tokio::test(start_paused = true)]
async fn no_step_begins_after_not_yet_and_no_response_is_final() {
    let shop = Shop::paused().with_script(async |mut attempt| {
        let waiting = attempt.payment(EXPIRY).await.err().unwrap();
        let shipment = attempt.call("ship").await;
        if waiting.kind() == StepErrorKind::Waiting && shipment.is_err() {
            attempt.provider.pass("expected", attempt.order).await?;
        }
        Ok(SHIPPED)
    });
    let front = shop.front();
    assert_eq!(front.pay("a").await, "202 unfinished");
    assert_eq!(front.pay("a").await, "202 unfinished");
    assert_eq!(shop.provider.calls("expected"), 2);
    assert_eq!(shop.provider.calls("ship"), 0);
}

#[tokio::test(start_paused = true)]
async fn not_yet_is_no_failure() {
    let (log, _guard) = Log::begin();
    let shop = Shop::paused().with_settings(|settings| settings.lease(MINUTE));
    let replica = shop.worker();
    replica.begin("a").await;
    sleep(10 * MINUTE).await;
    assert!(shop.checks() > 5);

    assert_eq!(replica.status("a").await.last_error, None);
    assert_eq!([log.with("WARN"), log.with("ERROR")].concat(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn an_error_of_a_check_is_an_ordinary_failure_until_the_next_not_yet() {
    let (log, _guard) = Log::begin();
    let shop = Shop::paused().with_script(wait_and_ship);
    let front = shop.front();
    front.begin("a").await;
    for _ in 0..100 {
        front.check_again("a").await;
    }
    advance(DAY).await;
    for _ in 0..2 {
        for failures in 0..6 {
            shop.provider.next("check", Plan::LoseReply);
            front.check_again("a").await;
            let longest = SECOND * (1 << failures);
            let backoff = front.due_in("a").await;
            assert!((longest / 2..=longest).contains(&backoff), "{backoff:?}");
        }
        front.failed_with("a", "the reply is lost").await;
        front.check_again("a").await;
        assert_eq!(front.status("a").await.last_error, None);
    }
    let warnings = log.with("WARN an attempt of a workflow has failed");
    assert_eq!(warnings.len(), 12);
}

#[tokio::test(start_paused = true)]
async fn a_wait_goes_on_after_a_panic_of_its_check() {
    let shop = Shop::paused();
    let replica = shop.worker();
    shop.provider.next("check", Plan::Panic);
    assert_eq!(replica.pay("a").await, "202 unfinished");
    replica.failed_with("a", "planned this panic").await;
    shop.provider.customer("pay", "a").await;
    assert_eq!(replica.finished("a").await, SHIPPED);
}

#[tokio::test(start_paused = true)]
async fn not_yet_resets_the_count_of_lost_attempts() {
    let shop = Shop::paused();
    let front = shop.front();
    for _ in 0..3 {
        for _ in 0..2 {
            shop.crash_at("check", "a").await;
            sleep(LEASE).await;
        }
        assert_eq!(front.status("a").await.lost_attempts, 2);
        front.begin("a").await;
        assert_eq!(front.status("a").await.lost_attempts, 0);
        front.webhook("a").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_takes_one_step_however_often_it_checks() {
    let shop = Shop::paused().with_settings(|settings| {
        settings.workflows(|workflows| workflows.max_journal_steps(2).max_journal_bytes(1024))
    });
    let front = shop.front();
    front.begin("a").await;
    for _ in 1..1000 {
        front.check_again("a").await;
    }
    assert_eq!(shop.checks(), 1000);
    assert_eq!(front.journal("a").await.steps.len(), 2);
    assert_eq!(front.status("a").await.parked, None);
}

#[tokio::test(start_paused = true)]
async fn a_check_that_only_returns_is_late_is_a_timer() {
    let shop = Shop::paused().with_script(async |mut attempt| {
        // The second wait has the same name, and a `late_after` of its own.
        for late_after in [HOUR, 10 * MINUTE] {
            let check = async |is_late: bool| Ok::<_, Infallible>(is_late.then_some(()));
            attempt.steps.wait("timer", &(), late_after, check).await?;
        }
        attempt.call("ship").await?;
        Ok(SHIPPED)
    });
    let replica = shop.worker();
    replica.begin("a").await;
    sleep(Duration::from_mins(70)).await;
    assert_eq!(shop.provider.calls("ship"), 0);
    sleep(2 * WORKER_INTERVAL).await;
    settle().await;
    assert_eq!(shop.provider.calls("ship"), 1);
}

#[tokio::test(start_paused = true)]
async fn the_worker_continues_a_wait_whose_not_yet_was_not_stored() {
    for fault in [Fault::Fail, Fault::LoseReply, Fault::Late(SECOND)] {
        let shop = Shop::paused();
        let (front, _worker) = (shop.front(), shop.worker());
        let request = front.pay_until("check", "a", Plan::WaitAtGate).await;
        front.link.down(fault);
        shop.provider.open_gate();
        assert_eq!(request.await.unwrap(), "202 unfinished", "{fault:?}");

        shop.provider.customer("pay", "a").await;
        let is_shipped = async || shop.provider.history("a") == PAID_AND_SHIPPED;
        eventually("the order is shipped", is_shipped).await;
    }
}
