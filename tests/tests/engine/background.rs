//! The purge, the gauges and the worker: when they are silent, and how they report failures.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use async_trait::async_trait;
use idempotent_runtime::{
    MemoryStore,
    store::{Entry, Put, StorageKey, Store, StoreError, Token, unstable::Journals},
    testing::{Fault, FaultyStore, LeasedStore, Operation},
};
use idempotent_tests::{
    background::Reports,
    http::Runs,
    payments::Payments,
    service::{Replica, Run, Service},
    store::{Commands as _, HOUR, key, record},
};
use tokio::time::sleep;

/// A store that counts its purges. Its purge and its journals can panic.
#[derive(Clone, Default)]
struct Watched {
    store: LeasedStore,
    purges: Runs,
    panics: Arc<AtomicBool>,
}

#[async_trait]
impl Store for Watched {
    async fn get(&self, key: &StorageKey) -> Result<Option<Entry>, StoreError> {
        self.store.get(key).await
    }

    async fn put(
        &self,
        key: &StorageKey,
        entry: Entry,
        lifetime: Duration,
    ) -> Result<Put, StoreError> {
        self.store.put(key, entry, lifetime).await
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>, StoreError> {
        self.store.remove(key, token).await
    }

    fn journals(&self) -> Option<&dyn Journals> {
        assert!(!self.panics.load(Relaxed), "a bug in the store");
        self.store.journals()
    }

    async fn purge(&self) -> Result<u64, StoreError> {
        assert!(!self.panics.load(Relaxed), "a bug in the store");
        let _ = self.purges.add();
        Ok(0)
    }
}

/// A second more, so that the tasks of the last minute have run.
async fn wait_minutes(minutes: u64) {
    sleep(Duration::from_secs(minutes * 60 + 1)).await;
}

/// The number of reads and of purges so far.
fn commands(replica: &Replica, store: &Watched) -> (usize, usize) {
    (replica.link.seen(Operation::Read), store.purges.count())
}

#[tokio::test(start_paused = true)]
async fn an_idle_service_is_silent_until_its_next_request() {
    Reports::of(async |reports| {
        let store = Watched::default();
        let replica = Service::on([store.clone()]).replica();
        wait_minutes(60).await;
        assert_eq!(commands(&replica, &store), (1, 0));
        assert_eq!(reports.value("journals_open"), Some(0));
        assert_eq!(reports.value("evicted"), Some(0));

        for request in 1..=3 {
            assert_eq!(replica.send("/", "x").await.status, 201);
            wait_minutes(1).await;
            assert_eq!(commands(&replica, &store), (1 + request, request));
            wait_minutes(60).await;
            assert_eq!(commands(&replica, &store), (1 + request, request));
        }
        assert_eq!(reports.errors("gauges"), Some(0));
        assert_eq!(reports.errors("purge"), Some(0));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn the_journals_are_counted_after_the_end_of_a_long_run() {
    let replica = Service::default()
        .replica()
        .next_run(Run::new().delay_ms(610_000));
    replica.send("/", "x").await.assert_fresh(201);
    let before = replica.link.seen(Operation::Read);
    wait_minutes(60).await;
    assert_eq!(replica.link.seen(Operation::Read), before + 1);
}

#[tokio::test(start_paused = true)]
async fn a_journal_of_another_process_is_reported_after_a_start_or_a_request() {
    for is_restart in [true, false] {
        Reports::of(async |reports| {
            let store = LeasedStore::new();
            let service = Service::on([store.clone()]);
            let mut replica = service.replica();
            wait_minutes(10).await;
            Payments::on(store).leave_open("k").await;
            wait_minutes(1).await;

            if is_restart {
                replica = service.replica();
            } else {
                replica.send("/", "x").await.assert_fresh(201);
            }
            wait_minutes(1).await;
            assert_eq!(reports.value("journals_open"), Some(1));
            // The gauges follow the journal without a further request.
            let reads = replica.link.seen(Operation::Read);
            wait_minutes(1).await;
            assert_eq!(replica.link.seen(Operation::Read), reads + 2);
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_service_with_workflows_keeps_counting() {
    Reports::of(async |reports| {
        let store = LeasedStore::new();
        let _idle = Payments::on(store.clone());
        wait_minutes(10).await;
        Payments::on(store).leave_open("k").await;
        wait_minutes(1).await;
        assert_eq!(reports.value("journals_open"), Some(1));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn the_gauges_count_for_one_percent_of_the_time() {
    let store = LeasedStore::new();
    Payments::on(store.clone()).leave_open("k").await;
    let replica = Service::on([store]).replica();
    let slow = Fault::Delay(Duration::from_secs(2));
    replica.link.always(Operation::Read, slow);
    wait_minutes(100).await;
    assert_eq!(replica.link.seen(Operation::Read), 30);

    replica.link.heal();
    wait_minutes(4).await;
    let before = replica.link.seen(Operation::Read);
    wait_minutes(1).await;
    assert_eq!(replica.link.seen(Operation::Read), before + 2);
}

#[tokio::test(start_paused = true)]
async fn an_idle_service_frees_the_memory_of_expired_records() {
    let store = MemoryStore::new();
    let replica = Service::on([store.clone()]).replica();
    replica.send("/", "x").await.assert_fresh(201);
    let id = key(1);
    let completed = store.complete(&id, Token::unique(), record(1), HOUR);
    completed.await.unwrap();
    wait_minutes(62).await;
    assert_eq!(store.purge().await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_failure_is_counted_each_time_logged_rarely_and_retried_until_it_ends() {
    Reports::of(async |reports| {
        let replica = Service::default().replica();
        replica.link.always(Operation::Read, Fault::Fail);
        wait_minutes(10).await;
        assert_eq!(reports.errors("gauges"), Some(20));
        let [warning] = reports.warnings("gauges").try_into().unwrap();
        assert!(warning.contains("the operation Read fail"), "{warning}");
        wait_minutes(1).await;
        assert_eq!(reports.warnings("gauges").len(), 2, "a reminder");

        replica.link.always(Operation::Read, Fault::Hang);
        wait_minutes(1).await;
        assert!(reports.warnings("gauges")[2].contains("in time"));

        replica.link.heal();
        wait_minutes(1).await;
        assert_eq!(reports.value("journals_open"), Some(0));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_lag_that_cannot_be_read_is_reported() {
    Reports::of(async |reports| {
        let store = FaultyStore::new(LeasedStore::new());
        let _payments = Payments::on(store.clone());
        store.always(Operation::Read, Fault::Fail);
        wait_minutes(1).await;
        let warnings = reports.warnings("gauges");
        assert!(warnings.concat().contains("lag"), "{warnings:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_panic_is_reported_and_ends_no_task() {
    Reports::of(async |reports| {
        let store = Watched::default();
        let id = Payments::on(store.clone()).leave_open("k").await;
        let payments = Payments::with_worker(store.clone());
        payments.send("/plain", "other").await.assert_fresh(200);
        store.panics.store(true, Relaxed);
        wait_minutes(1).await;
        for task in ["purge", "gauges", "worker"] {
            assert!(reports.errors(task) > Some(0), "{task}");
            let warnings = reports.warnings(task);
            assert!(warnings[0].contains("a bug in the store"), "{warnings:?}");
        }

        store.panics.store(false, Relaxed);
        wait_minutes(1).await;
        assert_eq!(store.purges.count(), 1);
        assert_eq!(reports.value("journals_open"), Some(0));
        payments.wait_until_finished(id).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn unreadable_due_journals_neither_hold_up_others_nor_flood_the_log() {
    Reports::of(async |reports| {
        let store = LeasedStore::new();
        let front = Payments::on(store.clone());
        let first = front.leave_open("first").await;
        let Ok(Some(Entry::Journal(mut damaged))) = store.get(&first).await else {
            panic!("the journal is open");
        };
        damaged.content = "of a later version".into();
        for n in 0..150 {
            let entry = Entry::Journal(damaged.clone());
            store.put(&key(n), entry, HOUR).await.unwrap();
        }
        sleep(Duration::from_secs(1)).await;
        let last = front.leave_open("last").await;

        let payments = Payments::with_worker(store);
        payments.wait_until_finished(last).await;
        sleep(Duration::from_secs(1)).await;
        assert!(reports.errors("worker") > Some(150));
        let warnings = reports.warnings("worker");
        assert!((1..=5).contains(&warnings.len()), "{warnings:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_takeover_that_keeps_failing_does_not_flood_the_log() {
    Reports::of(async |reports| {
        let store = FaultyStore::new(LeasedStore::new());
        let id = Payments::on(store.clone()).leave_open("k").await;
        store.always(Operation::Claim, Fault::Fail);
        store.always(Operation::Journal, Fault::Fail);
        let payments = Payments::with_worker(store.clone());
        wait_minutes(1).await;
        assert!(reports.errors("worker") > Some(100));
        let warnings = reports.warnings("worker");
        assert!((1..=5).contains(&warnings.len()), "{warnings:?}");
        store.heal();
        payments.wait_until_finished(id).await;
    })
    .await;
}
