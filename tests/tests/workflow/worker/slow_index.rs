//! The index of due times keeps its old entries, as in PostgreSQL while a snapshot is open.

use std::{
    any::Any,
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use async_trait::async_trait;
use idempotent_runtime::{
    store::{
        Entry, Put, Result, StorageKey, Store, StoreError, Token,
        unstable::{
            AgeRange, CallerId, EntryVersion, JournalEntry, JournalList, JournalStats, Journals,
            ListPosition, Swap,
        },
    },
    testing::{LeasedStore, Operation},
};
use idempotent_tests::{
    provider::Plan,
    shop::{
        Shop,
        waiting::{MINUTE, SECOND},
    },
    store::HOUR,
};
use parking_lot::Mutex;
use tokio::time::{advance, sleep};

/// Needs a second to read the old entries of an hour.
#[derive(Default)]
struct SlowIndex {
    store: LeasedStore,
    snapshot_age: Duration,
    /// No journal is listed, as if its commit were late.
    hides_journals: AtomicBool,
    /// Each query waits for a connection.
    is_overloaded: AtomicBool,
    fails_next_poll: AtomicBool,
    /// Whether each of the next queries fails.
    failures: Mutex<VecDeque<bool>>,
    query_times: Mutex<Vec<Duration>>,
}

#[async_trait]
impl Store for SlowIndex {
    async fn get(&self, key: &StorageKey) -> Result<Option<Entry>> {
        self.store.get(key).await
    }

    async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> Result<Put> {
        self.store.put(key, entry, lifetime).await
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>> {
        self.store.remove(key, token).await
    }

    fn journals(&self) -> Option<&dyn Journals> {
        Some(self)
    }
}

#[async_trait]
impl Journals for SlowIndex {
    async fn swap(
        &self,
        key: &StorageKey,
        expected: EntryVersion,
        new: Option<Entry>,
        lifetime: Duration,
    ) -> Result<Swap> {
        self.store.swap(key, expected, new, lifetime).await
    }

    async fn list(
        &self,
        list: JournalList,
        after: ListPosition,
        limit: usize,
    ) -> Result<Vec<(StorageKey, JournalEntry)>> {
        self.store.list(list, after, limit).await
    }

    async fn list_due(
        &self,
        workflow: &str,
        ages: AgeRange,
        after: ListPosition,
        limit: usize,
    ) -> Result<Vec<ListPosition>> {
        let fails = self.failures.lock().pop_front().unwrap_or(false);
        if fails || (ages.min.is_zero() && self.fails_next_poll.swap(false, SeqCst)) {
            return Err(StoreError::busy("no free connection"));
        }
        if self.is_overloaded.load(SeqCst) {
            sleep(SECOND / 4).await;
        }
        let mut page = Vec::new();
        for due in self.store.list_due(workflow, ages, after, limit).await? {
            if let Some(Entry::Journal(journal)) = self.get(&due.key).await? {
                let age = Duration::from_millis((journal.read_at - due.time).cast_unsigned());
                if (ages.min..=ages.max).contains(&age) && !self.hides_journals.load(SeqCst) {
                    page.push(due);
                }
            }
        }
        let time = ages.max.min(self.snapshot_age).saturating_sub(ages.min) / 3600;
        self.query_times.lock().push(time);
        sleep(time).await;
        Ok(page)
    }

    async fn count_open(&self, caller: CallerId) -> Result<usize> {
        self.store.count_open(caller).await
    }

    async fn stats(&self) -> Result<JournalStats> {
        self.store.stats().await
    }

    fn namespace(&self) -> &'static str {
        "shop"
    }

    fn sql_store(&self) -> Option<&dyn Any> {
        None
    }
}

fn shop_with_snapshot(snapshot_age: Duration) -> (Arc<SlowIndex>, Shop) {
    let index = Arc::new(SlowIndex {
        snapshot_age,
        ..SlowIndex::default()
    });
    let shop = Shop::on(Arc::clone(&index))
        .with_settings(|settings| settings.workflows(|it| it.worker_interval(5 * SECOND)));
    (index, shop)
}

#[tokio::test(start_paused = true)]
async fn most_polls_leave_out_the_old_entries_and_a_due_journal_waits_for_one_poll() {
    // With the second snapshot, a full scan times out.
    for snapshot_age in [HOUR, 20 * HOUR] {
        let (index, shop) = shop_with_snapshot(snapshot_age);
        let (front, _worker) = (shop.front(), shop.worker());
        for order in (0..50).map(|number| number.to_string()) {
            front.fail_at("ship", &order, Plan::LoseReply).await;
            // The backoff, a query that times out, and the interval.
            sleep((1 + 5 + 5 + 1) * SECOND).await;
            assert_eq!(shop.provider.calls(&format!("ship {order}")), 2);
        }
        let times = index.query_times.lock();
        let slow = times.iter().filter(|time| **time > SECOND / 100).count();
        assert!(slow < times.len() / 5, "{times:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn early_polls_bring_no_further_slow_scans() {
    let (index, shop) = shop_with_snapshot(HOUR);
    let (front, _worker) = (shop.front(), shop.worker());
    for order in 0..600 {
        front.start(&order.to_string()).await;
        sleep(SECOND / 10).await;
    }
    let times = index.query_times.lock();
    let slow = times.iter().filter(|time| **time > SECOND / 100).count();
    assert!(times.len() > 100 && slow <= 3, "{times:?}");
}

#[tokio::test(start_paused = true)]
async fn a_journal_that_appears_behind_the_last_poll_waits_for_two_minutes_and_one_poll() {
    for interval in [5 * SECOND, MINUTE, HOUR] {
        let (index, shop) = shop_with_snapshot(HOUR);
        let shop =
            shop.with_settings(|settings| settings.workflows(|it| it.worker_interval(interval)));
        index.hides_journals.store(true, SeqCst);
        shop.front().fail_at("ship", "a", Plan::LoseReply).await;
        advance(MINUTE).await;
        let _worker = shop.worker();
        sleep(SECOND).await;

        index.hides_journals.store(false, SeqCst);
        sleep(2 * MINUTE + interval + 2 * SECOND).await;
        assert_eq!(shop.provider.calls("ship a"), 2, "{interval:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn old_journals_are_found_although_each_full_scan_times_out() {
    let (_, shop) = shop_with_snapshot(10 * HOUR);
    for (order, time_to_next) in [("a", 5 * HOUR), ("b", 4 * HOUR), ("c", 2 * MINUTE)] {
        shop.front().fail_at("ship", order, Plan::LoseReply).await;
        advance(time_to_next).await;
    }
    let _worker = shop.worker();
    sleep(30 * MINUTE).await;
    assert_eq!(shop.provider.calls("ship"), 6);
}

#[tokio::test(start_paused = true)]
async fn a_journal_behind_the_last_poll_is_found_although_polls_keep_failing() {
    let (index, shop) = shop_with_snapshot(HOUR);
    index.is_overloaded.store(true, SeqCst);
    index.hides_journals.store(true, SeqCst);
    shop.front().fail_at("ship", "a", Plan::LoseReply).await;
    let _worker = shop.worker();
    for round in 0..36 {
        // The journal appears after an hour.
        index.hides_journals.store(round < 12, SeqCst);
        index.fails_next_poll.store(true, SeqCst);
        sleep(5 * MINUTE).await;
    }
    assert_eq!(shop.provider.calls("ship a"), 2);
}

#[tokio::test(start_paused = true)]
async fn a_full_scan_that_has_failed_is_retried_after_two_minutes() {
    let (index, shop) = shop_with_snapshot(Duration::ZERO);
    shop.front().fail_at("ship", "a", Plan::LoseReply).await;
    sleep(20 * SECOND).await;
    index.is_overloaded.store(true, SeqCst);
    // The full scan, the recent entries, and the first slice.
    index.failures.lock().extend([true, false, true]);
    let _worker = shop.worker();
    sleep(2 * MINUTE + 15 * SECOND).await;
    assert_eq!(shop.provider.calls("ship a"), 2);
}

#[tokio::test(start_paused = true)]
async fn a_list_that_times_out_starts_a_probe_only_if_the_store_answers_nothing_else() {
    for has_requests in [true, false] {
        let (_, shop) = shop_with_snapshot(20 * HOUR);
        let worker = shop.worker();
        for order in 0..10 {
            if has_requests {
                assert_eq!(worker.pay(&order.to_string()).await, "201");
            }
            sleep(SECOND).await;
        }
        let has_probed = worker.link.seen(Operation::Probe) > 0;
        assert_eq!(has_probed, !has_requests);
    }
}
