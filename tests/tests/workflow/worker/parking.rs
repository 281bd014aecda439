//! Journals that neither the worker nor a retry may run, and how they continue.

use std::time::Duration;

use idempotent_runtime::{
    operator::{Decision, JournalFilter, ParkReason, StepOutcome},
    testing::{Fault, Operation},
    workflow::CallSafety,
};
use idempotent_tests::{
    log::Log,
    provider::{DAY, Plan},
    service::LEASE,
    shop::{
        Replica, Shop, ShopVersion,
        checkout::{CHARGED, CHARGED_AND_REFUNDED, CHARGED_AND_SHIPPED, REFUNDED, SHIPPED},
        jump, let_workers_run,
        script::{Attempt, Outcome},
    },
};
use serde_json::json;
use tokio::time::{advance, sleep};

use super::metrics::{Metrics, wait_for_gauges};

async fn charge_without_keys(mut attempt: Attempt<'_>) -> Outcome {
    let (provider, order) = (attempt.provider, attempt.order);
    let send = |_key| provider.send("charge", None, order);
    let steps = &mut *attempt.steps;
    steps
        .call("charge", order, CallSafety::AtMostOnce, send)
        .await?;
    attempt.call("ship").await?;
    Ok(SHIPPED)
}

/// A new worker takes the journal over, and dies before its first step.
async fn crash_a_worker(shop: &Shop, order: &str) {
    let selector = format!("start {order}");
    let attempts = shop.provider.calls(&selector);
    shop.provider.next(&selector, Plan::Hang);
    let worker = shop.worker();
    shop.provider.wait_for_calls(&selector, attempts + 1).await;
    worker.kill();
}

pub(crate) async fn a_crashed_call_without_keys_waits_for_a_decision(shop: Shop) {
    let shop = shop.with_script(charge_without_keys).with_short_margin();
    let (front, _worker) = (shop.front(), shop.worker());
    shop.crash_at("charge", "a").await;

    assert_eq!(front.parked("a").await, ParkReason::NeedsDecision);
    assert_eq!(front.pay("a").await, "409 outcome-unknown");
    assert_eq!(front.status("a").await.next_attempt, None);

    front.decide("a", Decision::step_result(json!(5))).await;
    assert_eq!(front.finished("a").await, SHIPPED);
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_SHIPPED);
}

pub(crate) async fn a_call_without_an_effect_runs_again_after_the_decision(shop: Shop) {
    let shop = shop.with_script(charge_without_keys).with_short_margin();
    let replica = shop.worker();
    shop.provider.next("charge", Plan::ServerError);
    replica.pay("a").await;
    assert_eq!(replica.parked("a").await, ParkReason::NeedsDecision);

    replica.decide("a", Decision::NoEffect).await;
    assert_eq!(replica.finished("a").await, SHIPPED);
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_SHIPPED);
    assert_eq!(shop.handler_runs(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_call_is_not_sent_again_after_the_provider_has_forgotten_its_key() {
    let shop = Shop::leased().with_short_margin();
    let front = shop.front();
    shop.crash_at("charge", "a").await;
    advance(DAY).await;

    let worker = shop.worker();
    assert_eq!(front.parked("a").await, ParkReason::NeedsDecision);
    let writes = worker.journal_writes();
    jump(DAY).await;
    assert_eq!(worker.journal_writes(), writes);
    assert_eq!(shop.provider.calls("charge"), 1);

    // It is too late to ship by now.
    front.decide("a", Decision::step_result(json!(5))).await;
    assert_eq!(front.finished("a").await, REFUNDED);
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_REFUNDED);
}

#[tokio::test(start_paused = true)]
async fn a_resume_does_not_replace_a_decision() {
    let shop = Shop::leased().with_script(charge_without_keys);
    let (front, _worker) = (shop.front(), shop.worker());
    shop.crash_at("charge", "a").await;
    front.parked("a").await;

    front
        .runtime
        .operator()
        .resume(front.id("a").await)
        .await
        .unwrap();
    let_workers_run().await;
    assert_eq!(front.parked("a").await, ParkReason::NeedsDecision);
    assert_eq!(shop.provider.effects("a"), CHARGED);
}

#[tokio::test(start_paused = true)]
async fn a_result_of_the_wrong_type_is_shown_and_can_be_corrected() {
    let shop = Shop::leased()
        .with_script(charge_without_keys)
        .with_short_margin();
    let (front, _worker) = (shop.front(), shop.worker());
    shop.crash_at("charge", "a").await;
    front.parked("a").await;

    front
        .decide("a", Decision::step_result(json!("ch_1")))
        .await;
    let error = front.failed_with("a", "Option<u32>").await;
    assert!(error.contains("`charge`"), "{error}");
    assert_eq!(shop.provider.effects("a"), CHARGED);

    front.decide("a", Decision::step_result(json!(5))).await;
    assert_eq!(front.finished("a").await, SHIPPED);
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_SHIPPED);
}

pub(crate) async fn a_panic_is_an_ordinary_error(shop: Shop) {
    let shop = shop.with_settings(|settings| {
        settings.workflows(|workflows| workflows.max_backoff(Duration::from_millis(1)))
    });
    let replica = shop.worker();
    shop.provider.always("paid a", Plan::Panic);
    assert_eq!(replica.pay("a").await, "502 workflow-failed");
    shop.provider.wait_for_calls("paid a", 10).await;
    replica.failed_with("a", "has planned this panic").await;
    assert_eq!(replica.pay("a").await, "502 workflow-failed");

    shop.provider.always("paid a", Plan::Succeed);
    assert_eq!(replica.finished("a").await, SHIPPED);
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_SHIPPED);
}

#[tokio::test(start_paused = true)]
async fn parking_has_an_error_a_metric_and_a_log_line() {
    let (log, _guard) = Log::begin();
    let metrics = Metrics::new();
    let _recording = metrics.record();
    let shop = Shop::leased().with_script(charge_without_keys);
    let (front, _worker) = (shop.front(), shop.worker());
    shop.crash_at("charge", "order-7").await;

    front.parked("order-7").await;
    assert!(front.status("order-7").await.last_error.is_some());
    let [line] = log.with("parked").try_into().unwrap();
    let id = front.id("order-7").await.to_string();
    assert!(line.starts_with("ERROR"), "{line}");
    assert!(line.contains(&id) && line.contains("order-7"), "{line}");
    wait_for_gauges().await;
    assert_eq!(metrics.value("journals_parked"), Some(1));
}

#[tokio::test(start_paused = true)]
async fn the_lists_of_parked_paused_and_in_doubt_journals_do_not_search_other_journals() {
    let shop = Shop::leased();
    let front = shop.front();
    // More than one page of the store.
    front.abandon("older-", 110).await;
    front.fail_at("ship", "in-doubt", Plan::LoseReply).await;
    let paused = front
        .fail_at("ship", "paused", Plan::RefuseConnection)
        .await;
    front.runtime.operator().pause(paused).await.unwrap();
    shop.provider.next("charge parked", Plan::LoseReply);
    let without_keys = shop.with_script(charge_without_keys).front();
    without_keys.pay("parked").await;
    front.parked("parked").await;

    for (filter, references) in [
        (JournalFilter::new().parked(true), "parked"),
        (JournalFilter::new().paused(true), "paused"),
        (JournalFilter::new().in_doubt(true), "in-doubt parked"),
    ] {
        let before = front.link.seen(Operation::Read);
        assert_eq!(front.references(filter).await, references);
        assert_eq!(front.link.seen(Operation::Read), before + 1, "{references}");
    }
}

/// This replica has no workflows, so only its gauges read the store.
async fn replica_beside_a_parked_workflow() -> Replica {
    let shop = Shop::leased().with_script(charge_without_keys);
    let front = shop.front();
    shop.provider.next("charge", Plan::LoseReply);
    front.pay("a").await;
    front.parked("a").await;
    shop.with_version(ShopVersion::NoWorkflows).front()
}

#[tokio::test(start_paused = true)]
async fn a_parked_workflow_is_reported_although_the_list_in_doubt_times_out_too() {
    let metrics = Metrics::new();
    let _recording = metrics.record();
    let replica = replica_beside_a_parked_workflow().await;
    // The count, and the lists of parked journals, paused journals and journals in doubt.
    let answer = Fault::Delay(Duration::ZERO);
    for fault in [Fault::Hang, answer, answer, Fault::Hang] {
        replica.link.next(Operation::Read, fault);
    }
    sleep(Duration::from_mins(8)).await;
    assert_eq!(metrics.value("journals_parked"), Some(1));
    assert_eq!(replica.link.seen(Operation::Read), 4);
}

#[tokio::test(start_paused = true)]
async fn a_parked_workflow_is_reported_although_each_count_times_out() {
    let metrics = Metrics::new();
    let _recording = metrics.record();
    let replica = replica_beside_a_parked_workflow().await;
    replica.link.next(Operation::Read, Fault::Hang);
    sleep(Duration::from_mins(8)).await;
    assert_eq!(metrics.value("journals_parked"), Some(1));
    assert_eq!(metrics.value("journals_in_doubt"), Some(1));
    assert_eq!(metrics.value("journals_open"), None);

    sleep(Duration::from_mins(1)).await;
    assert_eq!(metrics.value("journals_open"), Some(1), "the next count");
}

/// Returns how long the journal waits after the lease of the last crash.
async fn backoff_after(crashes: usize, shop: &Shop, front: &Replica) -> Duration {
    for _ in 0..crashes {
        crash_a_worker(shop, "a").await;
    }
    sleep(LEASE).await;
    let journal = front.journal("a").await;
    let due = journal.workflow.unwrap().next_attempt.unwrap();
    due.duration_since(journal.opened_at + journal.age)
        .unwrap_or_default()
}

#[tokio::test(start_paused = true)]
async fn the_third_crash_begins_a_backoff_that_no_retry_shortens() {
    let metrics = Metrics::new();
    let _recording = metrics.record();
    let shop = Shop::leased();
    let front = shop.front();
    front.fail_at("charge", "a", Plan::ServerError).await;
    assert_eq!(backoff_after(2, &shop, &front).await, Duration::ZERO);
    for seconds in [14..=30, 29..=60] {
        let backoff = backoff_after(1, &shop, &front).await;
        assert!(seconds.contains(&backoff.as_secs()), "{backoff:?}");
        let attempts = shop.provider.calls("start");
        let worker = shop.worker();
        sleep(backoff.checked_sub(Duration::from_secs(1)).unwrap()).await;
        assert_eq!(front.pay("a").await, "409 in-flight");
        assert_eq!(shop.provider.calls("start"), attempts);
        drop(worker);
    }
    assert_eq!(front.status("a").await.lost_attempts, 4);
    assert_eq!(metrics.value("journals_crashing"), Some(1));

    let _worker = shop.worker();
    assert_eq!(front.finished("a").await, SHIPPED);
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_SHIPPED);
}

#[tokio::test(start_paused = true)]
async fn a_stored_error_a_stored_result_or_a_resume_resets_the_backoff_after_crashes() {
    let shop = Shop::leased();
    let front = shop.front();
    let id = front.fail_at("charge", "a", Plan::ServerError).await;
    sleep(backoff_after(3, &shop, &front).await).await;
    front.fail_at("charge", "a", Plan::ServerError).await;
    assert_eq!(backoff_after(2, &shop, &front).await, Duration::ZERO);

    sleep(backoff_after(1, &shop, &front).await).await;
    shop.crash_at("paid", "a").await;
    assert_eq!(backoff_after(1, &shop, &front).await, Duration::ZERO);

    assert!(backoff_after(1, &shop, &front).await > Duration::ZERO);
    front.runtime.operator().resume(id).await.unwrap();
    assert_eq!(backoff_after(2, &shop, &front).await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn the_backoff_after_crashes_can_outlast_a_key_and_then_parks_its_call() {
    let shop = Shop::leased();
    let front = shop.front();
    front.fail_at("charge", "a", Plan::LoseReply).await;
    advance(DAY.checked_sub(Duration::from_secs(110)).unwrap()).await;
    assert!(backoff_after(3, &shop, &front).await.as_secs() >= 14);

    let _worker = shop.worker();
    assert_eq!(front.parked("a").await, ParkReason::NeedsDecision);
    assert_eq!(shop.provider.calls("charge"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_long_loop_is_parked_until_the_limit_is_raised() {
    let shop = Shop::leased().with_script(async |mut attempt| {
        for _ in 0..300 {
            attempt.call("charge").await?;
        }
        Ok(SHIPPED)
    });
    let replica = shop.worker();
    assert_eq!(replica.pay("a").await, "409 workflow-parked");
    let id = replica.id("a").await;
    replica.runtime.operator().resume(id).await.unwrap();
    assert_eq!(replica.parked("a").await, ParkReason::JournalFull);
    assert_eq!(shop.provider.calls("charge"), 64);
    // An operator sees every charge, although all have the same name.
    let steps = replica.journal("a").await.steps;
    let results: Vec<_> = steps.into_iter().map(|step| step.outcome).collect();
    assert_eq!(results, vec![StepOutcome::Result("5".into()); 64]);
    drop(replica);

    let raised = shop
        .with_settings(|settings| settings.workflows(|workflows| workflows.max_journal_steps(300)))
        .worker();
    let_workers_run().await;
    assert_eq!(shop.provider.calls("charge"), 64);
    raised.runtime.operator().resume(id).await.unwrap();
    assert_eq!(raised.finished("a").await, SHIPPED);
    assert_eq!(shop.provider.calls("charge"), 300);
}
