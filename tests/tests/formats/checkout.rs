//! A started workflow that waits for payments, at each stage. The other modules check how each store
//! keeps a journal, so these tests use a store in memory and a paused clock.

use std::{convert::Infallible, sync::Arc, time::Duration};

use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, RuntimeBuilder,
    operator::OperatorHandle,
    store::{Entry, StorageKey, Store as _},
    testing::LeasedStore,
    workflow::{CallSafety, PaymentStatus, Steps, Workflow},
};
use idempotent_tests::store::HOUR;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::fixture::{self, encoded, masked};

pub(crate) const ID: &str = "order-7";
const STEP_TIME: Duration = Duration::from_secs(2);
/// The last step and its provider key, in the week of the fixtures.
pub(crate) const SHIP: &str = "ship 0a2a39b3-47f5-4e38-9b6b-a02445bae29a";

#[derive(Clone, Default)]
pub(crate) struct Provider {
    pub(crate) requests: Arc<Mutex<Vec<String>>>,
}

impl Provider {
    async fn answer<T>(&self, request: String, answer: T) -> Result<T, Infallible> {
        self.requests.lock().push(request);
        sleep(STEP_TIME).await;
        Ok(answer)
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Checkout {
    note: String,
}

impl Checkout {
    /// A checkout whose journal has a summary.
    pub(crate) fn large() -> Self {
        let note = "x".repeat(4096);
        Self { note }
    }
}

impl Workflow for Checkout {
    const NAME: &str = "checkout";
    type State = Provider;
    type Response = ();

    async fn run(self, provider: &Provider, steps: &mut Steps) -> Result<(), BoxError> {
        let mut outcomes = Vec::new();
        for (name, status) in [
            ("card", PaymentStatus::Closed),
            ("debit", PaymentStatus::Paid),
        ] {
            let read = move || provider.answer(name.to_owned(), status);
            let cancel = |_| provider.answer("cancel".to_owned(), ());
            outcomes.push(
                steps
                    .wait_for_payment(name, name, HOUR, read, cancel)
                    .await?,
            );
        }
        let ship = |key| provider.answer(format!("ship {key}"), ());
        steps
            .call("ship", &outcomes, CallSafety::SafeToRepeat, ship)
            .await?;
        Ok(())
    }
}

pub(crate) struct Shop {
    pub(crate) store: LeasedStore,
    pub(crate) runtime: IdempotencyRuntime,
    pub(crate) provider: Provider,
}

impl Shop {
    fn new() -> Self {
        Self::from_builder(IdempotencyRuntime::builder(Caller::shared()))
    }

    pub(crate) fn from_builder(builder: RuntimeBuilder) -> Self {
        let (store, provider) = (LeasedStore::new(), Provider::default());
        let runtime = builder
            .store(store.clone())
            .workflow::<Checkout>(provider.clone())
            .build()
            .unwrap();
        Self {
            store,
            runtime,
            provider,
        }
    }

    async fn entry(&self) -> String {
        encoded(&self.store.get(&key()).await.unwrap().unwrap())
    }

    async fn assert_like(&self, name: &str) {
        let entry = self.entry().await;
        assert_eq!(masked(&entry, 10), masked(&stage(name), 10), "{name}");
    }
}

pub(crate) fn key() -> StorageKey {
    OperatorHandle::id_of_workflow(ID).unwrap()
}

fn stage(name: &str) -> String {
    fixture::text(&format!("{name}.txt"))
}

#[tokio::test(start_paused = true)]
async fn a_new_checkout_writes_what_the_fixtures_have() {
    let shop = Shop::new();
    shop.runtime.start(ID, Checkout::default()).await.unwrap();
    shop.assert_like("checkout/started").await;

    sleep(STEP_TIME + STEP_TIME / 2).await;
    shop.runtime.wake(ID).await.unwrap();
    shop.assert_like("with_inputs/woken_during_check").await;

    sleep(STEP_TIME).await;
    shop.assert_like("with_inputs/shipping").await;
    // The comparison above leaves out long numbers.
    let safe_to_repeat = r#""key_lifetime_ms":9223372036854775807,"#;
    assert!(shop.entry().await.contains(safe_to_repeat));

    shop.runtime.operator().cancel(key()).await.unwrap();
    sleep(STEP_TIME).await;
    shop.assert_like("checkout/closed_after_cancel").await;
}

#[tokio::test(start_paused = true)]
async fn a_large_journal_has_the_summary_of_the_fixture() {
    let shop = Shop::new();
    shop.runtime.start(ID, Checkout::large()).await.unwrap();
    shop.assert_like("checkout/with_summary").await;
}

#[tokio::test(start_paused = true)]
async fn the_worker_finishes_a_stored_checkout_with_the_same_provider_key() {
    for (name, requests) in [
        ("checkout/started", &["card", "debit", SHIP][..]),
        ("checkout/with_summary", &["card", "debit", SHIP]),
        ("checkout/woken_during_check", &["debit", SHIP]),
        ("with_inputs/woken_during_check", &["debit", SHIP]),
        ("checkout/shipping", &[SHIP]),
        ("with_inputs/shipping", &[SHIP]),
        ("checkout/closed_after_cancel", &[]),
    ] {
        let shop = Shop::new();
        let entry = Entry::from_bytes(stage(name), HOUR).unwrap();
        shop.store.put(&key(), entry, Duration::MAX).await.unwrap();
        sleep(HOUR).await;

        assert_eq!(*shop.provider.requests.lock(), requests, "{name}");
        let closed = shop.runtime.operator().closed_journal(key()).await;
        assert_eq!(closed.unwrap().unwrap().steps.len(), 3, "{name}");
    }
}
