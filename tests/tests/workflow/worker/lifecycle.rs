//! When the worker starts and ends, and what a shutdown does to its attempts.

use std::{future::pending, io, sync::Arc, time::Duration};

use idempotent_runtime::{ErrorKind, testing::Operation};
use idempotent_tests::{
    provider::Plan,
    service::LEASE,
    shop::{
        INTERVAL, Replica, Shop, ShopVersion,
        checkout::{CHARGED, CHARGED_AND_SHIPPED, SHIPPED},
        let_workers_run,
    },
    shutdown::{LIMIT, Shutdown},
};
use tokio::{runtime::Handle, task::JoinHandle, time::sleep};

const MINUTE: Duration = Duration::from_mins(1);

/// Returns when `drain` has begun. The task returns whether it has succeeded within a minute.
pub(crate) async fn begin_drain(replica: &Replica) -> JoinHandle<bool> {
    let runtime = replica.runtime.clone();
    let drain = tokio::spawn(async move { runtime.drain(MINUTE).await.is_ok() });
    sleep(INTERVAL).await;
    drain
}

#[tokio::test(start_paused = true)]
async fn the_worker_starts_without_a_request() {
    let shop = Shop::leased();
    shop.front().fail_at("charge", "a", Plan::LoseReply).await;
    sleep(MINUTE).await;

    let _worker = shop.worker();
    sleep(2 * INTERVAL).await;
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_SHIPPED);
}

#[tokio::test(start_paused = true)]
async fn only_a_retry_continues_a_payment_while_the_worker_is_off() {
    let shop = Shop::leased()
        .with_settings(|settings| settings.workflows(|workflows| workflows.worker_concurrency(0)));
    let replica = shop.worker();
    replica.fail_at("charge", "a", Plan::LoseReply).await;
    sleep(5 * MINUTE).await;
    assert_eq!(shop.provider.calls("start"), 1);
    assert_eq!(replica.pay("a").await, "201");
}

#[tokio::test(start_paused = true)]
async fn a_runtime_without_workflows_starts_no_worker() {
    let replica = Shop::leased()
        .with_version(ShopVersion::NoWorkflows)
        .worker();
    // The gauges are first updated after 30 seconds.
    sleep(Duration::from_secs(20)).await;
    assert_eq!(replica.commands(), 0);
    let tasks = Handle::current().metrics().num_alive_tasks();
    assert_eq!(tasks, 1, "only the task of the gauges runs");
}

#[tokio::test(start_paused = true)]
async fn an_idle_worker_sends_one_list_for_each_workflow_and_interval() {
    let worker = Shop::leased()
        .with_version(ShopVersion::CheckoutsAndTopUps)
        .with_settings(|settings| {
            settings.workflows(|workflows| workflows.worker_interval(Duration::from_secs(1)))
        })
        .worker();
    // The gauges are first updated after 30 seconds.
    sleep(Duration::from_secs(20)).await;
    let lists = worker.link.seen(Operation::Read);
    assert!((36..=44).contains(&lists), "{lists}");
    assert_eq!(worker.commands(), lists);
}

#[tokio::test(start_paused = true)]
async fn the_worker_ends_when_its_runtime_is_dropped() {
    let shop = Shop::leased();
    let worker = shop.worker();
    worker.fail_at("charge", "a", Plan::LoseReply).await;
    assert_eq!(worker.finished("a").await, SHIPPED);
    worker.fail_at("charge", "b", Plan::LoseReply).await;

    drop(worker);
    sleep(5 * MINUTE).await;
    assert_eq!(shop.provider.effects("b"), CHARGED);
    assert_eq!(Handle::current().metrics().num_alive_tasks(), 0);
    assert_eq!(Arc::strong_count(&shop.cart), 1, "the state is dropped");
}

pub(crate) async fn a_drain_stores_the_running_call_and_starts_nothing_else(shop: Shop) {
    let front = shop.front();
    front.fail_at("charge", "a", Plan::RefuseConnection).await;
    shop.provider.next("charge a", Plan::WaitAtGate);
    let stopping = shop.worker();
    shop.provider.wait_for_calls("charge a", 2).await;

    let drain = begin_drain(&stopping).await;
    front.fail_at("charge", "b", Plan::LoseReply).await;
    sleep(2 * LEASE).await;
    assert!(front.journal("a").await.is_running, "the lease is renewed");
    assert!(!drain.is_finished());
    shop.provider.open_gate();
    assert!(drain.await.unwrap());

    let journal = front.journal("a").await;
    assert!(!journal.is_running && journal.step_in_doubt().is_none());
    let_workers_run().await;
    assert_eq!(shop.provider.effects("a"), CHARGED);
    assert_eq!(shop.provider.calls("start b"), 1);

    let _next = shop.worker();
    for order in ["a", "b"] {
        assert_eq!(front.finished(order).await, SHIPPED);
        assert_eq!(shop.provider.effects(order), CHARGED_AND_SHIPPED);
    }
    assert_eq!(shop.provider.calls("charge a"), 2);
}

#[tokio::test(start_paused = true)]
async fn a_drain_that_is_too_short_stores_nothing_final() {
    let shop = Shop::leased();
    let front = shop.front();
    front.fail_at("charge", "a", Plan::RefuseConnection).await;
    shop.provider.next("charge", Plan::Hang);
    let stopping = shop.worker();
    shop.provider.wait_for_calls("charge", 2).await;

    let _next = shop.worker();
    let error = stopping.runtime.drain(2 * LEASE).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::StillRunning);
    sleep(2 * LEASE).await;
    assert_eq!(shop.provider.calls("charge"), 2, "the lease is renewed");

    stopping.kill();
    assert_eq!(front.finished("a").await, SHIPPED);
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_SHIPPED);
}

#[tokio::test(start_paused = true)]
async fn a_drain_counts_as_no_crash() {
    let shop = Shop::leased();
    let front = shop.front();
    front.fail_at("charge", "a", Plan::LoseReply).await;
    for attempt in 2..12 {
        shop.provider.next("start", Plan::WaitAtGate);
        let stopping = shop.worker();
        shop.provider.wait_for_calls("start", attempt).await;
        let drain = begin_drain(&stopping).await;
        shop.provider.open_gate();
        assert!(drain.await.unwrap());
    }
    assert_eq!(shop.provider.calls("charge"), 1);

    let _worker = shop.worker();
    assert_eq!(front.finished("a").await, SHIPPED);
}

#[tokio::test(start_paused = true)]
async fn a_drain_lets_the_attempt_of_a_request_run_to_its_end() {
    let shop = Shop::leased();
    let stopping = shop.worker();
    let payment = stopping.pay_until("charge", "a", Plan::WaitAtGate).await;
    let drain = begin_drain(&stopping).await;
    shop.provider.open_gate();
    assert!(drain.await.unwrap());
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_SHIPPED);
    assert_eq!(payment.await.unwrap(), "201");
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_finishes_a_running_payment_and_leaves_the_others_to_another_replica() {
    let shop = Shop::leased();
    let stopping = shop.front();
    stopping.fail_at("charge", "open", Plan::LoseReply).await;
    let payment = stopping.pay_until("charge", "a", Plan::WaitAtGate).await;
    let shutdown = Shutdown::begin(&stopping.runtime).await;

    let writes = stopping.journal_writes();
    assert_eq!(stopping.pay("open").await, "503 shutting-down");
    assert_eq!(stopping.journal_writes(), writes);
    assert_eq!(stopping.pay("new").await, "503 shutting-down");
    stopping.start("started").await;
    shop.provider.open_gate();
    shutdown.end_server().await.unwrap();
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_SHIPPED);
    assert_eq!(payment.await.unwrap(), "201");

    let other = shop.front();
    for order in ["open", "new"] {
        assert_eq!(other.pay(order).await, "201");
        assert_eq!(shop.provider.effects(order), CHARGED_AND_SHIPPED);
    }
    assert_eq!(shop.worker().ended("started").await, SHIPPED);
}

#[tokio::test(start_paused = true)]
async fn the_workers_of_two_runtimes_stop_at_the_signal() {
    let shop = Shop::leased();
    let (outer, inner) = (shop.worker(), shop.worker());
    let server = pending::<io::Result<()>>();
    let server = inner.runtime.serve(server, sleep(MINUTE), LIMIT);
    let result = outer.runtime.serve(server, sleep(MINUTE), LIMIT);
    let jobs = async {
        outer.start("early").await;
        sleep(MINUTE + Duration::from_millis(1)).await;
        outer.start("outer").await;
        inner.start("inner").await;
    };
    tokio::join!(result, jobs).0.unwrap();
    assert_eq!(shop.provider.calls("charge"), 1);
}
