//! When the worker tries again, and how many attempts it runs at once.

use std::{collections::HashSet, time::Duration};

use idempotent_runtime::{
    MemoryStore,
    operator::JournalFilter,
    testing::{Fault, Operation},
};
use idempotent_tests::{
    provider::{DAY, Plan},
    shop::{
        INTERVAL, Shop, ShopVersion,
        checkout::{CHARGED_AND_REFUNDED, CHARGED_AND_SHIPPED, REFUNDED, SHIPPED},
        jump, let_workers_run,
    },
    wait::eventually,
};
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);

fn with_max_backoff(shop: &Shop, max: Duration) -> Shop {
    shop.with_settings(|settings| settings.workflows(|workflows| workflows.max_backoff(max)))
}

#[tokio::test(start_paused = true)]
async fn the_backoff_doubles_up_to_its_cap() {
    // The first error leaves the call in doubt. The second removes the step.
    for plan in [Plan::ServerError, Plan::RefuseConnection] {
        let shop = with_max_backoff(&Shop::leased(), 20 * SECOND);
        shop.provider.always("ship", plan);
        let replica = shop.worker();
        assert_eq!(replica.pay("a").await, "502 workflow-failed");
        sleep(120 * SECOND).await;

        let times = shop.provider.call_times("ship");
        for (number, seconds) in [1, 2, 4, 8, 16, 20, 20, 20, 20].into_iter().enumerate() {
            let (waited, limit) = (times[number + 1] - times[number], seconds * SECOND);
            let expected = limit / 2..=limit + 2 * INTERVAL;
            assert!(
                expected.contains(&waited),
                "{waited:?} instead of {limit:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn payments_that_failed_together_are_due_at_different_times() {
    let front = Shop::leased().front();
    let mut backoffs = HashSet::new();
    for order in front.abandon("order-", 20).await {
        let journal = front.journal(&order).await;
        let due = journal.workflow.unwrap().next_attempt.unwrap();
        let backoff = due.duration_since(journal.opened_at).unwrap();
        assert!((SECOND / 2..=SECOND).contains(&backoff), "{backoff:?}");
        backoffs.insert(backoff);
    }
    assert!(backoffs.len() > 10, "{backoffs:?}");
}

#[tokio::test(start_paused = true)]
async fn the_worker_never_gives_up() {
    let shop = with_max_backoff(&Shop::leased(), 300 * SECOND);
    shop.provider.always("paid", Plan::LoseReply);
    let replica = shop.worker();
    assert_eq!(replica.pay("a").await, "502 workflow-failed");
    for day in 1..=100 {
        jump(DAY).await;
        assert!(shop.provider.calls("start") > day, "day {day}");
    }

    shop.provider.always("paid", Plan::Succeed);
    jump(300 * SECOND).await;
    assert_eq!(replica.finished("a").await, REFUNDED);
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_REFUNDED);
}

pub(crate) async fn only_the_worker_waits_for_the_due_time(shop: Shop) {
    let shop = with_max_backoff(&shop, 3600 * SECOND);
    let front = shop.front();
    // Each retry comes during the backoff of the one before. After ten, a retry would wait too.
    for _ in 0..9 {
        front.fail_at("ship", "a", Plan::ServerError).await;
    }
    assert_eq!(shop.provider.calls("ship a"), 9);
    let due = front.status("a").await.next_attempt.unwrap();

    shop.provider.always("ship", Plan::ServerError);
    let _worker = shop.worker();
    shop.provider.wait_for_calls("ship a", 10).await;
    let tried = front.journal("a").await.steps.last().unwrap().last_try;
    assert!(tried >= due, "{tried:?} is before {due:?}");
}

#[tokio::test(start_paused = true)]
async fn an_old_list_does_not_end_a_backoff() {
    let shop = with_max_backoff(&Shop::leased(), 3600 * SECOND);
    let front = shop.front();
    front.fail_at("ship", "a", Plan::ServerError).await;
    let_workers_run().await;
    let worker = shop.worker();
    worker
        .link
        .next(Operation::Read, Fault::DelayReply(5 * INTERVAL));
    sleep(INTERVAL).await;
    for _ in 0..9 {
        front.fail_at("ship", "a", Plan::ServerError).await;
    }
    let_workers_run().await;
    assert_eq!(shop.provider.calls("ship"), 10);
}

#[tokio::test(start_paused = true)]
async fn journals_that_wait_or_are_paused_cost_the_worker_nothing() {
    let shop = with_max_backoff(&Shop::leased(), 3600 * SECOND);
    let front = shop.front();
    for order in front.abandon("paused-", 10).await {
        front
            .runtime
            .operator()
            .pause(front.id(&order).await)
            .await
            .unwrap();
    }
    // Only a workflow that has been failing for some time gets a long backoff.
    for _ in 0..10 {
        sleep(10 * SECOND).await;
        front.abandon("waiting-", 10).await;
    }
    let (worker, idle) = (shop.worker(), Shop::leased().worker());
    sleep(20 * SECOND + INTERVAL / 2).await;

    let [reads, idle_reads] = [&worker, &idle].map(|replica| replica.link.seen(Operation::Read));
    assert_eq!(reads, idle_reads);
    assert_eq!(worker.journal_writes(), 0);
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "much-time"), ignore = "takes seconds")]
async fn a_backlog_runs_a_few_attempts_at_once_beside_live_requests() {
    const BACKLOG: usize = 10_000;
    let shop = Shop::on(MemoryStore::new()).with_settings(|settings| {
        settings.workflows(|workflows| workflows.worker_concurrency(5).worker_interval(5 * SECOND))
    });
    shop.provider.always("ship", Plan::RefuseConnection);
    let front = shop.front();
    for number in (0..BACKLOG).map(|number| number.to_string()) {
        assert_eq!(front.pay_as(&number, &number).await, "502 workflow-failed");
    }
    let_workers_run().await;

    shop.provider.always("ship", Plan::WaitAtGate);
    shop.provider.always("ship live", Plan::Succeed);
    let worker = shop.worker();
    sleep(20 * SECOND).await;
    assert_eq!(shop.provider.calls("ship"), BACKLOG + 5);
    let sent = Instant::now();
    assert_eq!(worker.pay("live").await, "201");
    assert_eq!(sent.elapsed(), Duration::ZERO);

    // A free slot is used at once, not after the next interval.
    shop.provider.always("ship", Plan::Succeed);
    shop.provider.open_gate();
    sleep(10 * SECOND).await;
    assert_eq!(
        front.runtime.operator().journal_stats().await.unwrap().open,
        0
    );
    assert_eq!(shop.provider.calls("ship"), 2 * BACKLOG + 1);
    assert_eq!(shop.provider.calls("charge"), BACKLOG + 1);
}

#[tokio::test(start_paused = true)]
async fn attempts_that_hang_outside_a_call_are_cancelled_and_others_finish() {
    let shop = Shop::leased().with_settings(|settings| {
        settings.workflows(|workflows| workflows.worker_concurrency(2).call_timeout(5 * SECOND))
    });
    let front = shop.front();
    let hanging = front.abandon("hanging-", 2).await;
    for order in &hanging {
        shop.provider.always(&format!("paid {order}"), Plan::Hang);
    }
    let _worker = shop.worker();
    shop.provider.wait_for_calls("paid", 4).await;
    let slots_taken = Instant::now();

    front.fail_at("ship", "healthy", Plan::LoseReply).await;
    sleep(30 * SECOND).await;
    assert_eq!(front.finished("healthy").await, SHIPPED);
    let waited = slots_taken.elapsed();
    assert!((64 * SECOND..67 * SECOND).contains(&waited), "{waited:?}");

    for order in &hanging {
        front.failed_with(order, "no step for 65s").await;
    }
    for order in &hanging {
        shop.provider
            .always(&format!("paid {order}"), Plan::Succeed);
    }
    sleep(70 * SECOND).await;
    for order in &hanging {
        assert_eq!(front.finished(order).await, SHIPPED);
        assert_eq!(shop.provider.effects(order), CHARGED_AND_SHIPPED);
    }
}

#[tokio::test(start_paused = true)]
async fn the_attempt_of_a_request_is_also_cancelled_if_it_hangs() {
    let shop = Shop::leased();
    let replica = shop.worker();
    replica.fail_at("paid", "a", Plan::Hang).await;
    assert_eq!(replica.finished("a").await, SHIPPED);
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_SHIPPED);
}

#[tokio::test(start_paused = true)]
async fn an_attempt_may_run_for_long_if_its_steps_end() {
    let shop = Shop::leased().with_script(async |mut attempt| {
        attempt.provider.pass("start", attempt.order).await?;
        for _ in 0..5 {
            attempt.call("charge").await?;
            sleep(80 * SECOND).await;
        }
        Ok(SHIPPED)
    });
    let replica = shop.worker();
    replica.fail_at("charge", "a", Plan::ServerError).await;
    sleep(400 * SECOND).await;
    assert_eq!(replica.finished("a").await, SHIPPED);
    assert_eq!(shop.provider.calls("start"), 2);
}

#[tokio::test(start_paused = true)]
async fn a_backlog_of_one_workflow_holds_up_no_other() {
    let versions = [ShopVersion::Checkouts, ShopVersion::OnlyTopUps];
    for [busy, other] in [versions, [versions[1], versions[0]]] {
        let shop = Shop::leased().with_settings(|settings| {
            settings.workflows(|workflows| workflows.call_timeout(SECOND))
        });
        shop.with_version(busy).front().abandon("busy-", 300).await;
        let_workers_run().await;
        shop.provider.always("ship", Plan::Hang);
        let _worker = shop.with_version(ShopVersion::CheckoutsAndTopUps).worker();
        sleep(SECOND).await;

        // The backlog takes 37 seconds, and then all its journals are due again.
        shop.provider.always("ship other", Plan::Succeed);
        let front = shop.with_version(other).front();
        front.fail_at("ship", "other", Plan::LoseReply).await;
        let failed = Instant::now();
        assert_eq!(front.finished("other").await, SHIPPED);
        assert!(failed.elapsed() < 4 * SECOND, "{:?}", failed.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn journals_that_always_fail_hold_up_no_other_of_their_workflow() {
    let shop = with_max_backoff(&Shop::leased(), Duration::from_millis(1))
        .with_settings(|settings| settings.workflows(|workflows| workflows.call_timeout(SECOND)));
    let front = shop.front();
    front.abandon("failing-", 40).await;
    shop.provider.always("ship", Plan::Hang);
    let _worker = shop.worker();
    sleep(10 * SECOND).await;

    shop.provider.always("ship healthy", Plan::Succeed);
    front.fail_at("ship", "healthy", Plan::LoseReply).await;
    assert_eq!(front.finished("healthy").await, SHIPPED);

    shop.provider.always("ship", Plan::Succeed);
    let is_empty = async || front.references(JournalFilter::new()).await.is_empty();
    eventually("all journals are closed", is_empty).await;
}
