//! How long requests wait, and how often they ask the store meanwhile.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use idempotent_runtime::{
    Settings,
    store::{Entry, Put, StorageKey, Store, StoreError, Token},
    testing::{Fault, LeasedStore, Operation},
};
use idempotent_tests::{
    http::{hang_up, keyed, until},
    service::{LEASE, Run, Service},
};
use tokio::time::{Instant, sleep};

use super::millis;

/// Counts the entries that are put, and wakes waiting requests although nothing has changed.
#[derive(Clone, Default)]
struct WakesAlways {
    store: LeasedStore,
    claims: Arc<AtomicUsize>,
}

#[async_trait]
impl Store for WakesAlways {
    async fn get(&self, key: &StorageKey) -> Result<Option<Entry>, StoreError> {
        self.store.get(key).await
    }

    async fn put(
        &self,
        key: &StorageKey,
        entry: Entry,
        lifetime: Duration,
    ) -> Result<Put, StoreError> {
        self.claims.fetch_add(1, Ordering::Relaxed);
        self.store.put(key, entry, lifetime).await
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>, StoreError> {
        self.store.remove(key, token).await
    }

    async fn changed(&self, _: &StorageKey) {}
}

#[tokio::test(start_paused = true)]
async fn wake_ups_without_a_reason_cause_no_busy_loop() {
    let store = WakesAlways::default();
    let service = Service::on([store.clone()]);
    let first = service
        .replica()
        .next_run(Run::new().delay_ms(4000))
        .spawn("/", "x");
    until(|| service.runs.count() == 1).await;
    service.replica().send("/", "x").await.assert_replayed(201);
    first.await.unwrap().assert_fresh(201);
    let claims = store.claims.load(Ordering::Relaxed);
    assert!(claims < 40, "{claims} claims in four seconds");
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_whose_client_has_left_asks_no_more() {
    let service = Service::default();
    let (one, two) = (
        service.replica().next_run(Run::new().delay_ms(2000)),
        service.replica(),
    );
    let first = one.spawn("/", "x");
    until(|| service.runs.count() == 1).await;
    hang_up(&two.app, keyed("/", "k", "x"), millis(100)).await;
    let claims = two.link.seen(Operation::Claim);
    sleep(millis(1500)).await;
    assert_eq!(two.link.seen(Operation::Claim), claims);
    first.await.unwrap().assert_fresh(201);
}

/// The limits of waiting are for requests that wait for a run.
#[tokio::test(start_paused = true)]
async fn a_record_is_replayed_whatever_the_limits_of_waiting_are() {
    for (wait, duplicates) in [(0, 5), (5000, 1005)] {
        let one = Service::default().replica_with(Settings::default().wait(millis(wait)));
        one.send("/", "x").await.assert_fresh(201);
        let replies: Vec<_> = (0..duplicates).map(|_| one.spawn("/", "x")).collect();
        for reply in replies {
            reply.await.unwrap().assert_replayed(201);
        }
        assert!(one.link.seen(Operation::Claim) > 1);
    }
}

/// Only the first duplicate has asked the store, and has seen the claim itself.
#[tokio::test(start_paused = true)]
async fn no_waiting_duplicate_fails_open() {
    for (operations, fault) in [
        (Operation::ALL, Fault::Fail),
        (&[Operation::Claim], Fault::Fail),
    ] {
        let service = Service::default();
        let one = service.replica().next_run(Run::new().delay_ms(20_000));
        let two = service.replica();
        let first = one.spawn("/", "x");
        until(|| service.runs.count() == 1).await;
        let duplicates = [(); 3].map(|()| two.spawn("/", "x"));
        sleep(millis(100)).await;
        for &operation in operations {
            two.link.always(operation, fault);
        }
        for duplicate in duplicates {
            duplicate.await.unwrap().assert_fresh(409);
        }
        first.await.unwrap().assert_fresh(201);
        assert_eq!(service.runs.count(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_waits_exactly_as_long_as_the_setting_says() {
    let mut service = Service::default();
    service.settings = service.settings.wait(millis(700));
    let one = service.replica().next_run(Run::new().delay_ms(5000));
    let first = one.spawn("/", "x");
    until(|| service.runs.count() == 1).await;
    for replica in [one, service.replica()] {
        let began = Instant::now();
        replica.send("/", "x").await.assert_fresh(409);
        assert_eq!(began.elapsed(), millis(700));
    }
    first.await.unwrap().assert_fresh(201);
}

#[tokio::test(start_paused = true)]
async fn a_different_payload_does_not_wait_behind_a_duplicate() {
    let service = Service::default();
    let one = service.replica().next_run(Run::new().delay_ms(2000));
    let two = service.replica();
    let first = one.spawn("/", "x");
    until(|| service.runs.count() == 1).await;
    let duplicate = two.spawn("/", "x");
    sleep(millis(100)).await;
    two.send("/", "y").await.assert_fresh(422);
    assert!(!first.is_finished());
    duplicate.await.unwrap().assert_replayed(201);
}

/// The claim reaches the store, but each reply comes after the lease. So the store counts as busy.
#[tokio::test(start_paused = true)]
async fn duplicates_do_not_ask_a_busy_store_one_after_another() {
    let service = Service::default();
    let one = service.replica_with(service.settings.clone().store_timeout(LEASE * 2));
    one.link.always(Operation::Claim, Fault::DelayReply(LEASE));
    for reply in [(); 3].map(|()| one.spawn("/", "x")) {
        reply.await.unwrap().assert_fresh(503);
    }
    assert_eq!(one.link.seen(Operation::Claim), 2);
}

/// The duplicate asks the store for both requests, and gives up as soon as it has the answer.
#[tokio::test(start_paused = true)]
async fn a_different_payload_gets_its_422_beside_a_duplicate_that_does_not_wait() {
    let service = Service::default();
    let one = service.replica().next_run(Run::new().delay_ms(2000));
    let two = service.replica_with(Settings::default().wait(Duration::ZERO));
    let first = one.spawn("/", "x");
    until(|| service.runs.count() == 1).await;
    let (duplicate, different) = tokio::join!(two.send("/", "x"), two.send("/", "y"));
    duplicate.assert_fresh(409);
    different.assert_fresh(422);
    first.await.unwrap().assert_fresh(201);
}
