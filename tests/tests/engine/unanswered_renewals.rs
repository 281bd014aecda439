//! A store executes each renewal, but is too busy to confirm it. The claim must not expire.

use std::{collections::HashMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::future::join_all;
use idempotent_runtime::{
    Settings,
    store::{Claim, Entry, Put, Result, StorageKey, Store, StoreError, Token},
    testing::{Fault, LeasedStore, Operation},
};
use idempotent_tests::{
    http::until,
    provider::Plan,
    service::{LEASE, Run, Service},
    shop::Shop,
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::millis;

#[derive(Default)]
struct BusyStore {
    store: LeasedStore,
    renewals: Mutex<HashMap<StorageKey, Vec<Instant>>>,
}

#[async_trait]
impl Store for BusyStore {
    async fn get(&self, key: &StorageKey) -> Result<Option<Entry>> {
        self.store.get(key).await
    }

    async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> Result<Put> {
        self.store.put(key, entry, lifetime).await
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>> {
        self.store.remove(key, token).await
    }

    async fn put_renewal(&self, key: &StorageKey, claim: Claim) -> Result<Put> {
        self.store.put_renewal(key, claim).await?;
        self.renewals
            .lock()
            .entry(*key)
            .or_default()
            .push(Instant::now());
        sleep(millis(950)).await;
        Err(StoreError::busy("the reply is late"))
    }
}

async fn longest_gap_between_renewals(handlers: usize) -> Duration {
    let store = Arc::new(BusyStore::default());
    let replica = Service::on([Arc::clone(&store)])
        .replica_with(Settings::default())
        .other_runs(Run::new().delay_ms(150_000));
    join_all((0..handlers).map(|n| replica.spawn_with("/", &n.to_string(), "x"))).await;
    let renewals = store.renewals.lock();
    assert_eq!(renewals.len(), handlers);
    let gaps = renewals.values().flat_map(|times| {
        let next_times = times.iter().copied().skip(1).chain([Instant::now()]);
        next_times.zip(times).map(|(next, time)| next - *time)
    });
    gaps.max().unwrap()
}

#[tokio::test(start_paused = true)]
async fn the_renewals_of_one_handler_stay_well_under_a_lease_apart() {
    assert_eq!(longest_gap_between_renewals(1).await, millis(6000));
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "much-time"), ignore = "takes seconds")]
async fn the_renewals_of_many_handlers_stay_well_under_a_lease_apart() {
    let gap = longest_gap_between_renewals(1500).await;
    assert!(gap <= millis(16_000), "{gap:?}");
}

/// A probe may take longer than a lease.
fn slow_probes(settings: Settings) -> Settings {
    settings
        .store_timeout(millis(500))
        .store_grace_period(3 * LEASE)
        .wait(Duration::ZERO)
}

#[tokio::test(start_paused = true)]
async fn a_handler_keeps_its_claim_during_slow_probes() {
    let service = Service::default();
    let [one, two] = [(); 2].map(|()| service.replica_with(slow_probes(service.settings.clone())));
    let one = one.next_run(Run::new().waits_at_gate());
    let _first = one.spawn("/", "x");
    until(|| service.runs.count() == 1).await;
    one.link.down(Fault::DelayReply(2 * LEASE));
    for _ in 0..40 {
        sleep(millis(500)).await;
        assert_eq!(two.send("/", "x").await.status, 409);
    }
}

#[tokio::test(start_paused = true)]
async fn a_workflow_keeps_its_journal_during_slow_probes() {
    let shop = Shop::leased().with_settings(slow_probes);
    let (one, _two) = (shop.front(), shop.worker());
    let _first = one.pay_until("charge", "a", Plan::Hang).await;
    // This changes the version of the journal, which one renewal must read.
    one.runtime
        .operator()
        .cancel(one.id("a").await)
        .await
        .unwrap();
    sleep(LEASE).await;
    one.link.down(Fault::DelayReply(2 * LEASE));
    sleep(7 * LEASE).await;
    assert!(one.link.seen(Operation::Probe) > 1);
    assert_eq!(shop.provider.calls("start"), 1);
}
