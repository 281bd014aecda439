//! Deadlines and weeks come from the clock of the store.

use std::{any::Any, convert::Infallible, sync::Arc, time::Duration};

use async_trait::async_trait;
use axum::{Extension, Router, routing::post};
use idempotent_runtime::{
    Caller,
    operator::Decision,
    store::{
        Entry, Put, StorageKey, Store, StoreError, Token,
        unstable::{
            AgeRange, CallerId, EntryVersion, JournalEntry, JournalList, JournalStats, Journals,
            ListPosition, Swap,
        },
    },
    testing::LeasedStore,
    workflow::CallSafety,
};
use idempotent_tests::{
    http::{keyed, send},
    provider::Plan,
    shop::Shop,
};
use parking_lot::Mutex;
use serde_json::json;

use super::scripts::checkout_cart;

const HOUR_MS: i64 = 3_600_000;
const WEEK_MS: i64 = 7 * 24 * HOUR_MS;
/// The first moment of a week in 2023.
const START: i64 = 2800 * WEEK_MS;

/// A store for one key. Its journals get their times from a clock that the test sets.
#[derive(Default)]
struct ManualClockStore {
    store: LeasedStore,
    now: Mutex<i64>,
    written_at: Mutex<i64>,
}

impl ManualClockStore {
    fn at(now: i64) -> Arc<Self> {
        Arc::new(Self {
            now: now.into(),
            ..Self::default()
        })
    }

    fn with_times(&self, mut entry: Entry) -> Entry {
        if let Entry::Journal(journal) = &mut entry {
            journal.written_at = *self.written_at.lock();
            journal.read_at = *self.now.lock();
        }
        entry
    }
}

#[async_trait]
impl Store for ManualClockStore {
    async fn get(&self, key: &StorageKey) -> Result<Option<Entry>, StoreError> {
        Ok(self
            .store
            .get(key)
            .await?
            .map(|entry| self.with_times(entry)))
    }

    async fn put(
        &self,
        key: &StorageKey,
        entry: Entry,
        lifetime: Duration,
    ) -> Result<Put, StoreError> {
        Ok(match self.store.put(key, entry, lifetime).await? {
            Put::Rejected { stored } => Put::Rejected {
                stored: self.with_times(stored),
            },
            put => put,
        })
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>, StoreError> {
        Ok(self
            .store
            .remove(key, token)
            .await?
            .map(|entry| self.with_times(entry)))
    }

    fn journals(&self) -> Option<&dyn Journals> {
        Some(self)
    }
}

#[async_trait]
impl Journals for ManualClockStore {
    async fn swap(
        &self,
        key: &StorageKey,
        expected: EntryVersion,
        mut new: Option<Entry>,
        lifetime: Duration,
    ) -> Result<Swap, StoreError> {
        let at = *self.now.lock();
        if let Some(Entry::Journal(journal)) = &mut new {
            journal.stamp(at);
        }
        if let Swap::Rejected { stored } = self.store.swap(key, expected, new, lifetime).await? {
            let stored = stored.map(|entry| self.with_times(entry));
            return Ok(Swap::Rejected { stored });
        }
        *self.written_at.lock() = at;
        Ok(Swap::Written { at })
    }

    async fn list(
        &self,
        list: JournalList,
        after: ListPosition,
        limit: usize,
    ) -> Result<Vec<(StorageKey, JournalEntry)>, StoreError> {
        self.store.list(list, after, limit).await
    }

    async fn list_due(
        &self,
        workflow: &str,
        ages: AgeRange,
        after: ListPosition,
        limit: usize,
    ) -> Result<Vec<ListPosition>, StoreError> {
        self.store.list_due(workflow, ages, after, limit).await
    }

    async fn count_open(&self, caller: CallerId) -> Result<usize, StoreError> {
        self.store.count_open(caller).await
    }

    async fn stats(&self) -> Result<JournalStats, StoreError> {
        self.store.stats().await
    }

    fn namespace(&self) -> &'static str {
        "shop"
    }

    fn sql_store(&self) -> Option<&dyn Any> {
        None
    }
}

/// The caller, the route and the idempotency key are part of a provider key, so they must not change.
async fn key_at(now: i64) -> String {
    let shop = Shop::on(ManualClockStore::at(now)).with_caller(Caller::shared());
    let app = Router::new()
        .route("/pay", post(checkout_cart))
        .layer(Extension(shop.replica().runtime))
        .layer(Extension(shop.clone()));
    send(&app, keyed("/pay", "k", "5")).await.assert_fresh(201);
    shop.provider.keys("charge").remove(0)
}

/// If a version changes this value, a charge that is in doubt during the deployment runs twice.
#[tokio::test(start_paused = true)]
async fn a_provider_key_is_the_same_in_every_version() {
    assert_eq!(key_at(START).await, "8f89088b-9d5a-447e-909e-3a58983b6556");
}

#[tokio::test(start_paused = true)]
async fn provider_keys_change_with_the_week_of_the_store() {
    let key = key_at(START).await;
    assert_eq!(key_at(START + WEEK_MS - 1).await, key);
    assert_ne!(key_at(START + WEEK_MS).await, key);
}

#[tokio::test(start_paused = true)]
async fn the_clock_of_the_store_decides_whether_a_step_runs_again() {
    for (hours, expected) in [
        (23, "201"),
        (25, "409 outcome-unknown"),
        (-1, "409 outcome-unknown"),
    ] {
        // The first try is in the last moment of a week.
        let store = ManualClockStore::at(START - 1);
        let shop = Shop::on(Arc::clone(&store));
        shop.replica().fail_at("charge", "a", Plan::LoseReply).await;
        *store.now.lock() += hours * HOUR_MS;
        assert_eq!(
            shop.replica().pay("a").await,
            expected,
            "after {hours} hours"
        );
        assert_eq!(shop.provider.all_effects().matches("charge").count(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiting_client_gets_its_pending_response_after_the_clock_was_set_back() {
    let store = ManualClockStore::at(START);
    let front = Shop::on(Arc::clone(&store)).with_defaults().front();
    for now in [START, START - 1, START - HOUR_MS] {
        *store.now.lock() = now;
        assert_eq!(front.pay("a").await, "202 unfinished");
    }
}

async fn charge_while_the_clock_is_two_hours_ahead() -> (Arc<ManualClockStore>, Shop) {
    let store = ManualClockStore::at(START + 2 * HOUR_MS);
    let shop = Shop::on(Arc::clone(&store));
    shop.replica().fail_at("charge", "a", Plan::LoseReply).await;
    *store.now.lock() = START;
    assert_eq!(shop.replica().pay("a").await, "409 outcome-unknown");
    (store, shop)
}

#[tokio::test(start_paused = true)]
async fn a_first_try_in_the_future_stays_expired_when_the_clock_catches_up() {
    let (store, shop) = charge_while_the_clock_is_two_hours_ahead().await;
    for hours in [3, 25] {
        *store.now.lock() = START + hours * HOUR_MS;
        assert_eq!(shop.replica().pay("a").await, "409 outcome-unknown");
    }
    assert_eq!(shop.provider.calls("charge"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_first_try_in_the_future_can_be_decided_after_the_margin() {
    let (store, shop) = charge_while_the_clock_is_two_hours_ahead().await;
    let replica = shop.replica();
    let id = replica.id("a").await;
    let journal_at = async |now| {
        *store.now.lock() = now;
        replica
            .runtime
            .operator()
            .journal(id)
            .await
            .unwrap()
            .unwrap()
    };
    assert_eq!(journal_at(START + 89_999).await.version, None);
    let journal = journal_at(START + 90_000).await;
    let decision = Decision::step_result(json!(5));
    replica.try_decide(&journal, decision).await.unwrap();
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(shop.provider.calls("charge"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_step_expires_if_the_clock_is_set_back_during_its_call() {
    let store = ManualClockStore::at(START + 2 * HOUR_MS);
    let shop = Shop::on(Arc::clone(&store));
    shop.provider.next("charge", Plan::WaitAtGate);
    let payment = shop.replica().pay_until_gate("a").await;
    *store.now.lock() = START;
    assert_eq!(payment.await.unwrap(), "502 workflow-failed");
    *store.now.lock() = START + 25 * HOUR_MS;
    assert_eq!(shop.replica().pay("a").await, "409 outcome-unknown");
}

#[tokio::test(start_paused = true)]
async fn a_call_that_needs_no_key_runs_again_after_the_clock_was_set_back() {
    let store = ManualClockStore::at(START + 2 * HOUR_MS);
    let shop = Shop::on(Arc::clone(&store));
    let replica = shop.replica_with(async |mut attempt| {
        attempt
            .call_with("cancel", CallSafety::SafeToRepeat)
            .await?;
        Ok(201)
    });
    replica.fail_at("cancel", "a", Plan::LoseReply).await;
    *store.now.lock() = START;
    assert_eq!(replica.pay("a").await, "201");
}

#[tokio::test(start_paused = true)]
async fn the_clock_of_the_store_decides_whether_a_check_is_late() {
    let store = ManualClockStore::at(START);
    let replica = Shop::on(Arc::clone(&store)).replica_with(async |attempt| {
        let check = async |is_late: bool| Ok::<_, Infallible>(is_late.then_some(201));
        let late_after = Duration::from_hours(1);
        Ok(attempt.steps.wait("timer", &(), late_after, check).await?)
    });
    for (millis, expected) in [
        (0, "202 unfinished"),
        (-HOUR_MS, "202 unfinished"),
        (HOUR_MS - 1, "202 unfinished"),
        (HOUR_MS, "201"),
    ] {
        *store.now.lock() = START + millis;
        assert_eq!(replica.pay("a").await, expected, "after {millis} ms");
    }
}
