//! An open transaction has written the key, so an SQL store can neither read nor write its entry.

use std::time::Duration;

use async_trait::async_trait;
use idempotent_runtime::{
    store::{Entry, Put, Result, StorageKey, Store, Token},
    testing::LeasedStore,
};
use idempotent_tests::{
    http::until,
    service::{LEASE, Run, Service},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::millis;

#[derive(Clone, Default)]
struct Lockable {
    store: LeasedStore,
    is_locked: watch::Sender<bool>,
}

#[async_trait]
impl Store for Lockable {
    async fn get(&self, key: &StorageKey) -> Result<Option<Entry>> {
        self.store.get(key).await
    }

    async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> Result<Put> {
        if *self.is_locked.borrow() {
            return Ok(Put::Locked);
        }
        self.store.put(key, entry, lifetime).await
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>> {
        self.store.remove(key, token).await
    }

    async fn changed(&self, _: &StorageKey) {
        self.is_locked.subscribe().changed().await.unwrap();
    }
}

fn service() -> (Service, watch::Sender<bool>) {
    let store = Lockable::default();
    (Service::on([store.clone()]), store.is_locked)
}

#[tokio::test(start_paused = true)]
async fn no_payload_is_rejected_while_the_stored_one_cannot_be_read() {
    let (service, is_locked) = service();
    let one = service.replica();
    one.send("/", "tea").await.assert_fresh(201);
    is_locked.send_replace(true);
    let wrong = one.spawn("/", "coffee");
    sleep(millis(100)).await;
    let retry = one.spawn("/", "tea");
    sleep(millis(100)).await;
    is_locked.send_replace(false);
    wrong.await.unwrap().assert_fresh(422);
    retry.await.unwrap().assert_replayed(201);
}

#[tokio::test(start_paused = true)]
async fn a_waiting_request_goes_on_as_soon_as_the_store_reports_a_change() {
    let (service, is_locked) = service();
    is_locked.send_replace(true);
    let waiting = service.replica().spawn("/", "x");
    sleep(millis(400)).await;
    is_locked.send_replace(false);
    let changed_at = Instant::now();
    waiting.await.unwrap().assert_fresh(201);
    assert!(changed_at.elapsed() < millis(5));
}

#[tokio::test(start_paused = true)]
async fn a_locked_key_costs_the_claim_and_the_record_is_stored_afterwards() {
    let (service, is_locked) = service();
    let one = service.replica().next_run(Run::new().delay_ms(1500));
    let first = one.spawn("/", "x");
    until(|| service.runs.count() == 1).await;
    is_locked.send_replace(true);
    first.await.unwrap().assert_fresh(201);
    assert_eq!(one.leases_lost(), [true]);
    is_locked.send_replace(false);
    one.runtime.drain(LEASE).await.unwrap();
    service.replica().send("/", "x").await.assert_replayed(201);
}
