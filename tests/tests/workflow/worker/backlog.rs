//! The worker keeps working while there is a backlog, and replicas share it.

use std::time::Duration;

use futures_util::future::join_all;
use idempotent_runtime::{
    MemoryStore,
    testing::{Fault, Operation},
};
use idempotent_tests::{
    provider::{Plan, is_refused},
    shop::{
        Replica, Shop,
        checkout::SHIPPED,
        waiting::{HOUR, MINUTE, SECOND, settle},
    },
    wait::eventually,
};
use tokio::{task::coop::unconstrained, time::sleep};

/// A shop whose checkouts only charge.
pub(super) fn billing(shop: &Shop) -> Shop {
    shop.with_script(async |mut attempt| {
        attempt.call("charge").no_effect_if(is_refused).await?;
        Ok(SHIPPED)
    })
}

pub(super) async fn start_many(replica: &Replica, prefix: &str, count: usize) {
    for number in 0..count {
        replica.start(&format!("{prefix}{number}")).await;
    }
}

/// A shop with default settings, whose calls take 50 ms.
fn slow_billing() -> Shop {
    let shop = Shop::paused();
    shop.with_script(async |mut attempt| {
        sleep(Duration::from_millis(50)).await;
        attempt.call("charge").await?;
        Ok(SHIPPED)
    })
}

fn reads(replica: &Replica) -> usize {
    replica.link.seen(Operation::Read)
}

pub(crate) async fn two_replicas_finish_a_backlog_and_run_each_workflow_once(shop: Shop) {
    let shop = billing(&shop);
    let front = shop.front();
    start_many(&front, "job", 200).await;
    let _workers = [shop.worker(), shop.worker()];
    let is_empty = async || front.journals().await.is_empty();
    eventually("all journals are closed", is_empty).await;
    assert_eq!(shop.provider.calls("charge"), 200);
}

/// Returns how many writes each replica has sent for a backlog, including its lost takeovers.
async fn writes_for_backlog<const REPLICAS: usize>(jobs: usize) -> [usize; REPLICAS] {
    let shop = slow_billing();
    let front = shop.front();
    start_many(&front, "job", jobs).await;
    let workers = [(); REPLICAS].map(|()| shop.worker());
    // With a round trip between the read and the takeover, both replicas can find a journal due.
    let round_trip = Fault::Delay(Duration::from_millis(1));
    for worker in &workers {
        worker.link.always(Operation::Read, round_trip);
        worker.link.always(Operation::Journal, round_trip);
    }
    sleep(MINUTE).await;
    assert_eq!(shop.provider.calls("charge"), jobs);
    workers.map(|worker| worker.journal_writes())
}

#[tokio::test(start_paused = true)]
async fn two_replicas_share_a_backlog_and_lose_few_takeovers_to_each_other() {
    const JOBS: usize = 1200;
    let [alone] = writes_for_backlog(JOBS).await;
    let [first, second] = writes_for_backlog(JOBS).await;
    assert!(first.min(second) > alone / 3, "{first} and {second}");
    let lost_takeovers = first + second - alone;
    assert!(lost_takeovers < JOBS / 4, "{lost_takeovers}");
}

#[tokio::test(start_paused = true)]
async fn the_oldest_journals_of_a_backlog_go_first() {
    let shop = slow_billing()
        .with_settings(|settings| settings.workflows(|workflows| workflows.worker_concurrency(2)));
    let front = shop.front();
    start_many(&front, "old", 10).await;
    settle().await;
    start_many(&front, "new", 500).await;
    let _worker = shop.worker();
    shop.provider.wait_for_calls("charge", 10).await;
    let calls = shop.provider.log();
    let old = calls
        .iter()
        .filter(|call| call.order.number.starts_with("old"));
    assert_eq!(old.count(), 10);
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_starts_does_not_wait_for_the_next_poll() {
    let shop = billing(&Shop::on(MemoryStore::new()).with_defaults());
    let worker = shop.worker();
    sleep(SECOND).await;
    let ids: Vec<_> = (0..1500).map(|number| number.to_string()).collect();
    // Without a yield, the worker gets no start before its queue is full.
    unconstrained(join_all(ids.iter().map(|id| worker.start(id)))).await;
    sleep(SECOND).await;
    assert_eq!(shop.provider.calls("charge"), ids.len());
}

#[tokio::test(start_paused = true)]
async fn work_that_arrives_during_a_backlog_does_not_wait_for_the_next_poll() {
    let shop = slow_billing();
    let front = shop.front();
    start_many(&front, "early", 200).await;
    let _worker = shop.worker();
    shop.provider.wait_for_calls("charge", 1).await;
    start_many(&front, "late", 200).await;
    sleep(SECOND).await;
    assert_eq!(shop.provider.calls("charge"), 400);
}

#[tokio::test(start_paused = true)]
async fn a_first_failure_is_retried_before_the_next_poll() {
    let shop = billing(&Shop::paused());
    let worker = shop.worker();
    settle().await;
    shop.provider.next("charge", Plan::RefuseConnection);
    worker.start("job").await;
    sleep(3 * SECOND).await;
    assert_eq!(shop.provider.calls("charge"), 2);
}

#[tokio::test(start_paused = true)]
async fn a_journal_that_keeps_failing_causes_no_fast_polls() {
    let shop = billing(&Shop::paused());
    shop.provider.always("charge", Plan::RefuseConnection);
    shop.front().start("job").await;
    let (worker, idle) = (shop.worker(), Shop::paused().worker());
    sleep(MINUTE).await;
    let counts = || [reads(&worker), reads(&idle), shop.provider.calls("charge")];
    let before = counts();
    sleep(HOUR).await;
    let [reads, polls, attempts] = std::array::from_fn(|index| counts()[index] - before[index]);
    assert!(attempts > 10);
    assert!(reads <= polls + attempts + 1, "{reads} against {polls}");
}

#[tokio::test(start_paused = true)]
async fn the_checks_of_waits_cause_no_fast_polls() {
    let shop = Shop::paused();
    let front = shop.front();
    for order in ["a", "b", "c"] {
        front.begin(order).await;
    }
    let (worker, idle) = (shop.worker(), Shop::paused().worker());
    sleep(10 * MINUTE + SECOND).await;
    let checks = shop.checks() - 3;
    assert!(checks > 10);
    assert_eq!(reads(&worker), reads(&idle) + checks);
}

#[cfg(feature = "servers")]
#[tokio::test]
async fn a_backlog_on_postgres_needs_less_than_a_round_trip_for_each_workflow() {
    use idempotent_runtime::PostgresStore;
    use idempotent_tests::postgres::{PostgresDatabase, proxied};

    const JOBS: usize = 500;
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 10);
    PostgresStore::migrate(&pool).await.unwrap();
    let store = PostgresStore::new(pool, "shop").await.unwrap();
    let shop = billing(&Shop::on(store).with_defaults());
    start_many(&shop.front(), "job", JOBS).await;
    let before = proxy.round_trips();
    let _worker = shop.worker();
    shop.provider.wait_for_calls("charge", JOBS).await;
    let round_trips = proxy.round_trips() - before;
    assert!(round_trips < JOBS, "{round_trips}");
}
