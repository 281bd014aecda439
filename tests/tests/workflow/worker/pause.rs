//! An operator stops a workflow, and lets it continue.

use std::{future::pending, io, time::Duration};

use axum::http::StatusCode;
use idempotent_runtime::{
    ErrorKind,
    operator::{Decision, OperatorHandle},
    testing::{Fault, Operation},
};
use idempotent_tests::{
    provider::{DAY, Plan},
    shop::{
        INTERVAL, Shop,
        checkout::{CHARGED, CHARGED_AND_SHIPPED, SHIPPED},
        jump, let_workers_run,
    },
    store::key,
};
use serde_json::json;
use tokio::time::{Instant, sleep};

pub(crate) async fn a_pause_stops_the_worker_and_retries_until_the_resume(shop: Shop) {
    let front = shop.front();
    let id = front.fail_at("ship", "a", Plan::RefuseConnection).await;
    front.runtime.operator().pause(id).await.unwrap();
    let status = front.status("a").await;
    assert!(
        status.is_paused && status.next_attempt.is_none(),
        "{status:?}"
    );

    let worker = shop.worker();
    front.fail_at("ship", "b", Plan::RefuseConnection).await;
    let_workers_run().await;
    assert_eq!(front.finished("b").await, SHIPPED);
    assert_eq!(worker.pay("a").await, "409 workflow-parked");
    assert_eq!(shop.provider.calls("start a"), 1);

    front.runtime.operator().resume(id).await.unwrap();
    assert_eq!(front.finished("a").await, SHIPPED);
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_SHIPPED);
}

pub(crate) async fn a_pause_takes_the_journal_from_a_running_attempt(shop: Shop) {
    let (replica, operator) = (shop.worker(), shop.front());
    for operation in ["charge", "paid"] {
        let order = operation;
        let payment = replica.pay_until(operation, order, Plan::WaitAtGate).await;
        let id = operator.id(order).await;
        operator.runtime.operator().pause(id).await.unwrap();
        assert!(!operator.journal(order).await.is_running);
        shop.provider.open_gate();

        let response = payment.await.unwrap();
        assert!(response.starts_with("409"), "{response}");
        assert!(operator.status(order).await.is_paused);
        assert_eq!(shop.provider.effects(order), CHARGED);

        operator.runtime.operator().resume(id).await.unwrap();
        assert_eq!(operator.finished(order).await, SHIPPED);
        assert_eq!(shop.provider.effects(order), CHARGED_AND_SHIPPED);
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_keeps_retrying_cannot_veto_a_decision_after_a_pause() {
    let shop = Shop::leased();
    let (replica, operator) = (shop.worker(), shop.front());
    shop.provider.always("ship", Plan::ServerError);
    let client = tokio::spawn(async move {
        loop {
            let response = replica.pay("a").await;
            if !response.starts_with("502") && !response.starts_with("409") {
                return response;
            }
            sleep(Duration::from_secs(10)).await;
        }
    });
    sleep(Duration::from_mins(3)).await;
    let journal = operator.journal("a").await;
    assert_eq!(journal.version, None, "the last try is always too recent");

    operator.runtime.operator().pause(journal.id).await.unwrap();
    shop.provider.always("ship", Plan::Succeed);
    sleep(Duration::from_mins(2)).await;
    for decision in [
        Decision::NoEffect,
        Decision::close(StatusCode::FORBIDDEN, json!("fraud")),
    ] {
        let version = operator.journal("a").await.version.unwrap();
        // The operator asks the provider.
        sleep(Duration::from_mins(1)).await;
        let decided = operator
            .runtime
            .operator()
            .decide(journal.id, version, decision);
        decided.await.unwrap();
    }
    assert_eq!(client.await.unwrap(), "403 replay");
    assert_eq!(shop.provider.effects("a"), CHARGED);
}

#[tokio::test(start_paused = true)]
async fn a_pause_that_races_the_writes_of_an_attempt_is_not_lost() {
    const WRITE_TIME: Duration = Duration::from_millis(20);
    for delay in (0..90).step_by(3).map(Duration::from_millis) {
        let shop = Shop::leased();
        let operator = shop.front();
        let id = operator.fail_at("charge", "a", Plan::LoseReply).await;
        shop.provider.always("ship", Plan::ServerError);
        let_workers_run().await;
        let worker = shop.worker();
        for (replica, time) in [(&worker, WRITE_TIME), (&operator, WRITE_TIME / 3)] {
            replica.link.always(Operation::Journal, Fault::Delay(time));
        }
        sleep(delay).await;

        operator.runtime.operator().pause(id).await.unwrap();
        let calls = || ["charge", "ship"].map(|name| shop.provider.calls(name));
        let calls_before = calls();
        sleep(Duration::from_secs(10)).await;
        assert_eq!(calls(), calls_before, "{delay:?}");
        assert!(operator.status("a").await.is_paused, "{delay:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_pause_after_the_last_step_keeps_the_journal_open() {
    let shop = Shop::leased();
    let (replica, operator) = (shop.worker(), shop.front());
    replica
        .link
        .next(Operation::Complete, Fault::Delay(2 * INTERVAL));
    let payment = replica.pay_until("ship", "a", Plan::Succeed).await;
    sleep(INTERVAL).await;
    let id = operator.id("a").await;
    operator.runtime.operator().pause(id).await.unwrap();
    let response = payment.await.unwrap();
    assert!(response.starts_with("409"), "{response}");
    let_workers_run().await;
    assert!(operator.status("a").await.is_paused);

    operator.runtime.operator().resume(id).await.unwrap();
    assert_eq!(operator.finished("a").await, SHIPPED);
    assert_eq!(shop.provider.calls("ship"), 1);
}

#[tokio::test(start_paused = true)]
async fn neither_a_decision_nor_time_ends_a_pause() {
    let shop = Shop::leased().with_short_margin();
    let front = shop.front();
    let id = front.fail_at("charge", "a", Plan::LoseReply).await;
    front.runtime.operator().pause(id).await.unwrap();
    let _worker = shop.worker();

    front.decide("a", Decision::step_result(json!(5))).await;
    jump(30 * DAY).await;
    assert_eq!(front.pay("a").await, "409 workflow-parked");
    assert_eq!(shop.provider.calls("start"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_resume_or_a_decision_makes_a_journal_due_now() {
    let shop = Shop::leased()
        .with_short_margin()
        .with_settings(|settings| {
            settings.workflows(|workflows| workflows.max_backoff(Duration::from_hours(1)))
        });
    let front = shop.front();
    // Only a workflow that has been failing for some time gets a long backoff.
    for order in ["resumed", "decided"].repeat(10) {
        sleep(Duration::from_secs(30)).await;
        front.fail_at("ship", order, Plan::ServerError).await;
    }
    let _worker = shop.worker();
    sleep(Duration::from_mins(1)).await;
    assert_eq!(shop.provider.calls("ship"), 20);

    let started = Instant::now();
    front
        .runtime
        .operator()
        .resume(front.id("resumed").await)
        .await
        .unwrap();
    front.decide("decided", Decision::NoEffect).await;
    assert_eq!(front.finished("resumed").await, SHIPPED);
    assert_eq!(front.finished("decided").await, SHIPPED);
    assert!(started.elapsed() <= 2 * INTERVAL, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_resume_starts_no_second_attempt_beside_a_running_one() {
    let shop = Shop::leased();
    let (front, _worker) = (shop.front(), shop.worker());
    let payment = front.pay_until("charge", "a", Plan::WaitAtGate).await;
    front
        .runtime
        .operator()
        .resume(front.id("a").await)
        .await
        .unwrap();
    let_workers_run().await;
    shop.provider.open_gate();
    assert_eq!(payment.await.unwrap(), "201");
    assert_eq!(shop.provider.calls("start"), 1);
}

#[tokio::test(start_paused = true)]
async fn only_an_open_workflow_can_be_paused_resumed_or_cancelled() {
    let front = Shop::leased().front();
    assert_eq!(front.pay("a").await, "201");
    let runtime = &front.runtime;
    let job = runtime.once("job", DAY, pending::<io::Result<()>>);
    tokio::spawn(job.into_future());
    sleep(INTERVAL).await;

    for (id, kind) in [
        (front.id("a").await, ErrorKind::Conflict),
        (key(1), ErrorKind::Conflict),
        (OperatorHandle::id_of_once("job"), ErrorKind::Conflict),
    ] {
        for result in [
            runtime.operator().pause(id).await,
            runtime.operator().resume(id).await,
            runtime.operator().cancel(id).await,
        ] {
            assert_eq!(result.unwrap_err().kind(), kind);
        }
    }
    assert_eq!(front.pay("a").await, "201 replay");
}
