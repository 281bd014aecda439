//! A job starts a workflow without a request.

use std::{collections::HashMap, convert::Infallible, time::Duration};

use futures_util::future::join_all;
use idempotent_runtime::{
    BoxError, Caller, ErrorKind, IdempotencyRuntime, MemoryStore,
    operator::JournalFilter,
    testing::{Fault, LeasedStore, Operation},
    workflow::{Steps, Workflow},
};
use idempotent_tests::{
    http::Runs,
    provider::{DAY, Plan, order},
    shop::{
        Replica, Shop, ShopVersion,
        checkout::{self, CHARGED_AND_SHIPPED, Checkout, SHIPPED, TopUp},
        pending::{PAID_AND_SHIPPED, wait_and_ship},
        waiting::{MINUTE, SECOND, key_of, settle},
    },
    wait::eventually,
};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::{advance, sleep};

/// A shop that charges a saved card, and waits for nothing.
fn billing(shop: &Shop) -> Shop {
    shop.waiting().with_script(checkout::ship_or_refund)
}

fn top_up(number: &str) -> TopUp {
    serde_json::from_value(json!({"order": order(number)})).unwrap()
}

async fn open_journals(replica: &Replica) -> usize {
    let filter = JournalFilter::new();
    let page = replica.runtime.operator().journals(&filter).await;
    page.unwrap().journals.len()
}

/// A workflow without steps that counts its runs.
#[derive(Serialize, Deserialize)]
struct Report {
    rates: HashMap<u32, f64>,
}

/// Each map has another order. `NaN` does not round-trip through JSON.
fn report(rate: f64) -> Report {
    let rates = (0..20).map(|number| (number, rate)).collect();
    Report { rates }
}

impl Workflow for Report {
    const NAME: &str = "report";
    type State = Runs;
    type Response = ();

    async fn run(self, runs: &Runs, _: &mut Steps) -> Result<(), BoxError> {
        let _ = runs.add();
        Ok(())
    }
}

fn reporting(runs: &Runs) -> IdempotencyRuntime {
    let builder = IdempotencyRuntime::builder(Caller::shared()).store(MemoryStore::new());
    builder.workflow::<Report>(runs.clone()).build().unwrap()
}

pub(crate) async fn start_stores_a_due_journal_and_runs_nothing(shop: Shop) {
    let shop = shop.waiting().without_polling();
    let job = shop.front();
    job.start("a").await;
    let journal = job.journal_of("a").await;
    assert!(journal.steps.is_empty() && !journal.is_running);
    assert_eq!(shop.provider.calls("start"), 0);
    job.kill();

    // The first pass of a new worker finds the journal.
    let worker = shop.worker();
    shop.provider.wait_for_calls("check", 1).await;
    shop.provider.customer("pay", "a").await;
    worker.wake("a").await;
    assert_eq!(worker.ended("a").await, SHIPPED);
    assert_eq!(shop.provider.history("a"), PAID_AND_SHIPPED);
}

pub(crate) async fn concurrent_starts_all_succeed_and_run_once(shop: Shop) {
    let shop = billing(&shop);
    let replicas = [shop.worker(), shop.worker(), shop.worker()];
    for number in ["a", "b", "c"] {
        let starts = replicas.iter().cycle().take(9).map(|it| it.start(number));
        join_all(starts).await;
        assert_eq!(replicas[0].ended(number).await, SHIPPED);
        assert_eq!(shop.provider.calls(&format!("charge {number}")), 1);
    }
}

pub(crate) async fn the_local_worker_runs_a_started_workflow_at_once(shop: Shop) {
    let shop = billing(&shop).without_polling();
    let replica = shop.worker();
    // The first pass of the worker may find the first workflow.
    for number in ["a", "b"] {
        replica.start(number).await;
        assert_eq!(replica.ended(number).await, SHIPPED);
        assert_eq!(shop.provider.effects(number), CHARGED_AND_SHIPPED);
    }
}

pub(crate) async fn a_taken_id_changes_nothing(shop: Shop) {
    let shop = billing(&shop).with_version(ShopVersion::CheckoutsAndTopUps);
    let job = shop.front();
    let start_again = async |state: &str| {
        job.start("a").await;
        let other_input = job.runtime.start("a", Checkout { order: order("b") });
        let other_name = job.runtime.start("a", top_up("a"));
        for error in [
            other_input.await.unwrap_err(),
            other_name.await.unwrap_err(),
        ] {
            assert_eq!(error.kind(), ErrorKind::WorkflowIdTaken, "{state}");
            assert!(error.to_string().contains(r#"the id "a""#), "{error}");
        }
    };
    job.start("a").await;
    let version = job.journal_of("a").await.version;
    start_again("due").await;
    assert_eq!(job.journal_of("a").await.version, version);

    shop.provider.next("charge", Plan::WaitAtGate);
    let _worker = shop.worker();
    shop.provider.wait_for_calls("charge", 1).await;
    start_again("running").await;
    shop.provider.open_gate();

    assert_eq!(job.ended("a").await, SHIPPED);
    start_again("finished").await;
    assert_eq!(open_journals(&job).await, 0);
    assert_eq!(shop.provider.calls("start"), 1);
}

/// The cart stands for a row. Its total is 0 until the transaction of the job has committed.
pub(crate) async fn a_start_before_its_commit_continues_when_the_row_is_there(shop: Shop) {
    let shop = shop.waiting().with_script(async |mut attempt| {
        let total = *attempt.cart.lock();
        let read = async || (total > 0).then_some(total).ok_or("the row is missing");
        attempt.amount = attempt.steps.value("row", &(), read).await?;
        checkout::charge_and_ship(attempt).await
    });
    *shop.cart.lock() = 0;
    let replica = shop.worker();
    replica.start("a").await;
    let has_failed = async || {
        let error = replica.journal_of("a").await.workflow.unwrap().last_error;
        error.is_some_and(|error| error.contains("the row is missing"))
    };
    eventually("the first step finds no row", has_failed).await;
    assert_eq!(shop.provider.effects("a"), "");

    *shop.cart.lock() = 5;
    assert_eq!(replica.ended("a").await, SHIPPED);
    assert_eq!(shop.provider.effects("a"), CHARGED_AND_SHIPPED);
}

pub(crate) async fn a_forgotten_id_starts_again_with_new_provider_keys(shop: Shop) {
    let shop = billing(&shop);
    let replica = shop.worker();
    for runs in 1..=3 {
        join_all([replica.start("a"), replica.start("a")]).await;
        assert_eq!(replica.ended("a").await, SHIPPED);
        let effects = vec![CHARGED_AND_SHIPPED; runs].join(", ");
        assert_eq!(shop.provider.effects("a"), effects);
        let operator = replica.runtime.operator();
        operator.forget(key_of("a")).await.unwrap();
    }
}

pub(crate) async fn the_limit_of_a_caller_does_not_apply_to_start(shop: Shop) {
    let shop = shop.waiting().with_settings(|settings| {
        settings.workflows(|workflows| workflows.max_open_journals_per_caller(1))
    });
    let front = shop.front();
    for number in ["a", "b", "c"] {
        front.start(number).await;
    }
    assert_eq!(front.pay("d").await, "202 unfinished");
}

pub(crate) async fn a_start_whose_reply_was_lost_can_be_repeated(shop: Shop) {
    let shop = billing(&shop);
    let (job, worker) = (shop.front(), shop.worker());
    for (number, fault) in [("a", Fault::LoseReply), ("b", Fault::Fail)] {
        job.link.down(fault);
        let error = job.try_start(number).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Store);
        job.reconnect().await;
        job.start(number).await;
        assert_eq!(worker.ended(number).await, SHIPPED);
        assert_eq!(shop.provider.effects(number), CHARGED_AND_SHIPPED);
    }
}

pub(crate) async fn an_id_is_remembered_for_a_week_after_the_end(shop: Shop) {
    let shop = shop.with_defaults();
    let replica = shop.worker();
    let other = || Checkout { order: order("b") };
    replica.start("a").await;
    shop.provider.customer("debit", "a").await;
    settle().await;
    advance(30 * DAY).await;
    assert!(replica.runtime.start("a", other()).await.is_err());
    shop.provider.customer("pay", "a").await;
    replica.wake("a").await;
    assert_eq!(replica.ended("a").await, SHIPPED);

    advance((7 * DAY).saturating_sub(MINUTE)).await;
    assert!(replica.runtime.start("a", other()).await.is_err());
    advance(2 * MINUTE).await;
    replica.runtime.start("a", other()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_start_succeeds_although_its_first_reply_was_lost() {
    let front = Shop::paused().front();
    front.link.next(Operation::Complete, Fault::LoseReply);
    front.start("a").await;
    assert_eq!(front.link.seen(Operation::Complete), 2);
}

#[tokio::test(start_paused = true)]
async fn a_start_that_arrives_after_the_end_of_its_repeat_runs_nothing() {
    let shop = Shop::paused().with_script(checkout::ship_or_refund);
    let replica = shop.worker();
    settle().await;
    replica.link.down(Fault::Late(MINUTE));
    replica.try_start("a").await.unwrap_err();
    replica.reconnect().await;
    replica.start("a").await;
    sleep(2 * MINUTE).await;
    assert_eq!(shop.provider.calls("start"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_started_workflow_continues_after_an_error_before_its_first_step() {
    let shop = Shop::paused().with_script(checkout::ship_or_refund);
    let replica = shop.worker();
    shop.provider.next("start", Plan::LoseReply);
    shop.provider.next("charge", Plan::RefuseConnection);
    replica.start("a").await;
    assert_eq!(replica.ended("a").await, SHIPPED);
    assert_eq!(shop.provider.calls("start"), 3);
}

#[tokio::test(start_paused = true)]
async fn a_second_start_neither_wakes_nor_resumes_a_workflow() {
    let shop = Shop::paused();
    let replica = shop.worker();
    replica.start("a").await;
    sleep(SECOND).await;
    replica.start("a").await;
    settle().await;
    assert_eq!(shop.checks(), 1);

    let operator = replica.runtime.operator();
    operator.pause(key_of("a")).await.unwrap();
    replica.start("a").await;
    sleep(MINUTE).await;
    assert_eq!(shop.checks(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_worker_does_not_recreate_a_started_journal_that_the_store_has_lost() {
    let store = LeasedStore::new();
    let shop = Shop::on(store.clone()).with_defaults();
    let replica = shop.worker();
    settle().await;
    replica
        .link
        .next(Operation::Read, Fault::DelayReply(SECOND / 100));
    replica.start("a").await;
    settle().await;
    store.clear();
    sleep(MINUTE).await;
    assert_eq!(shop.provider.calls("start"), 0);
    assert_eq!(open_journals(&replica).await, 0);
}

#[tokio::test(start_paused = true)]
async fn an_id_collides_with_neither_a_request_nor_once() {
    let front = Shop::paused().front();
    let request_id = front.begin("a").await;
    let job = front
        .runtime
        .once("a", DAY, async || Ok::<_, Infallible>(1));
    job.await.unwrap();
    let storage_key = front.id("a").await.to_string();
    for id in ["a", "A", "a ", &storage_key] {
        front.start(id).await;
    }
    assert_eq!(open_journals(&front).await, 5);
    let error = front.try_start(&request_id).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidArgument);
}

#[tokio::test(start_paused = true)]
async fn an_id_has_1_to_255_bytes_and_no_control_characters() {
    let front = Shop::paused().front();
    for id in ["", &"x".repeat(256), &"é".repeat(128), "a\n", "request:1"] {
        let error = front.try_start(id).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{id}");
    }
    assert_eq!(front.commands(), 0);
    for id in ["x", &"x".repeat(255), "Rechnung 7/März"] {
        front.start(id).await;
    }
}

#[tokio::test(start_paused = true)]
async fn start_rejects_an_unregistered_workflow_and_an_input_that_is_too_large() {
    let front = Shop::paused().front();
    let unregistered = front.runtime.start("a", top_up("a")).await.unwrap_err();
    assert_eq!(unregistered.kind(), ErrorKind::Configuration);
    assert!(unregistered.to_string().contains(".workflow::<"));

    let order = order(&"x".repeat(40_000));
    let too_large = front.runtime.start("a", Checkout { order }).await;
    let too_large = too_large.unwrap_err();
    assert_eq!(too_large.kind(), ErrorKind::InvalidArgument);
    assert!(too_large.to_string().contains("max_journal_bytes"));
    assert_eq!(front.commands(), 0);
}

#[tokio::test(start_paused = true)]
async fn start_rejects_an_input_that_does_not_round_trip() {
    let runtime = reporting(&Runs::default());
    let rejected = runtime.start("a", report(f64::NAN)).await;
    assert!(rejected.unwrap_err().to_string().contains("JSON"));
    runtime.start("a", report(1.0)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_order_of_a_map_does_not_make_an_input_different() {
    let runtime = reporting(&Runs::default());
    for _ in 0..2 {
        runtime.start("a", report(1.0)).await.unwrap();
    }
}

/// No other test of this binary installs a runtime.
#[tokio::test(start_paused = true)]
async fn global_returns_the_installed_runtime() {
    let missing = IdempotencyRuntime::global().unwrap_err();
    assert_eq!(missing.kind(), ErrorKind::Configuration);
    assert!(missing.to_string().contains("install"), "{missing}");

    let runs = Runs::default();
    let installed = reporting(&runs);
    installed.install().unwrap();
    let global = IdempotencyRuntime::global().unwrap();
    global.start("a", report(1.0)).await.unwrap();
    eventually("the workflow runs", async || runs.count() == 1).await;
    sleep(MINUTE).await;
    installed.start("a", report(1.0)).await.unwrap();
    sleep(MINUTE).await;
    assert_eq!(runs.count(), 1);
}

#[tokio::test(start_paused = true)]
async fn steps_have_the_same_id_in_each_attempt() {
    let shop = Shop::paused().with_script(async |attempt| {
        let id = attempt.steps.id();
        attempt.provider.pass(&id, attempt.order).await?;
        wait_and_ship(attempt).await
    });
    let replica = shop.worker();
    let started = "é".repeat(127);
    replica.start(&started).await;
    for id in [replica.begin("a").await, started] {
        sleep(Duration::from_millis(10)).await;
        replica.wake(&id).await;
        settle().await;
        assert_eq!(shop.provider.calls(&id), 2, "{id}");
    }
}

#[derive(Serialize, Deserialize)]
struct Flag(Option<()>);

impl Workflow for Flag {
    const NAME: &str = "flag";
    type State = ();
    type Response = ();

    async fn run(self, (): &(), _: &mut Steps) -> Result<(), BoxError> {
        Ok(())
    }
}

#[tokio::test]
async fn an_input_that_json_changes_is_not_called_invalid_if_its_id_has_a_workflow() {
    let builder = IdempotencyRuntime::builder(Caller::shared()).store(MemoryStore::new());
    let runtime = builder.workflow::<Flag>(()).build().unwrap();
    let start = async || runtime.start("a", Flag(Some(()))).await.unwrap_err();
    assert_eq!(start().await.kind(), ErrorKind::InvalidArgument);
    // An earlier version has stored the input with its loss.
    runtime.start("a", Flag(None)).await.unwrap();
    let error = start().await;
    assert_eq!(error.kind(), ErrorKind::WorkflowIdTaken);
    for text in ["JSON would change it", "do not start it under another id"] {
        assert!(error.to_string().contains(text), "{error}");
    }
}
