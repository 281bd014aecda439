//! A workflow that an earlier version has started, and has left in a wait.

use std::{sync::Arc, time::Duration};

use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime,
    operator::KeyState,
    store::{Entry, StorageKey, Store},
    workflow::{Steps, Workflow},
};
use idempotent_tests::wait::eventually;
use serde::{Deserialize, Serialize};

use crate::{
    fixture::{self, encoded, masked},
    store::{RawStore, on_stores},
};

on_stores! { [redis, postgres, sqlite]
    the_worker_ends_a_stored_wait
    the_worker_ends_a_wait_that_was_stored_without_an_input
    the_worker_ends_a_woken_wait_that_was_stored_without_an_input
    a_new_wait_writes_what_the_fixture_has
    a_woken_wait_writes_what_the_fixture_has
}

const ID: &str = "invoice-7";
/// With another storage key, `start` would run a workflow again, and `wake` would not find it.
const KEY: &str = "7bff3bb9d12afe00a8855c222fe3ec5d256f8a18890432b25f2e705a81a8e0d2";
const FIXTURE: &str = "with_inputs/started_and_waiting.txt";
const WOKEN_FIXTURE: &str = "with_inputs/woken_and_waiting.txt";

#[derive(Serialize, Deserialize)]
struct Renewal {
    invoice: u32,
}

impl Workflow for Renewal {
    const NAME: &str = "renewal";
    type State = ();
    type Response = ();

    async fn run(self, (): &(), steps: &mut Steps) -> Result<(), BoxError> {
        let check = async |is_late: bool| Ok::<_, BoxError>(is_late.then_some(()));
        Ok(steps
            .wait("payment", &self.invoice, Duration::from_hours(1), check)
            .await?)
    }
}

fn runtime(store: &Arc<dyn Store>) -> IdempotencyRuntime {
    let builder = IdempotencyRuntime::builder(Caller::shared()).store(Arc::clone(store));
    builder.workflow::<Renewal>(()).build().unwrap()
}

fn key() -> StorageKey {
    KEY.parse().unwrap()
}

async fn the_worker_ends_a_stored_wait(raw: impl RawStore) {
    end_stored_wait(raw, FIXTURE).await;
}

async fn the_worker_ends_a_wait_that_was_stored_without_an_input(raw: impl RawStore) {
    end_stored_wait(raw, "entries/started_and_waiting.txt").await;
}

async fn the_worker_ends_a_woken_wait_that_was_stored_without_an_input(raw: impl RawStore) {
    end_stored_wait(raw, "entries/woken_and_waiting.txt").await;
}

async fn end_stored_wait(raw: impl RawStore, fixture: &str) {
    let store = raw.open().await;
    let entry = Entry::from_bytes(fixture::text(fixture), Duration::ZERO).unwrap();
    store.put(&key(), entry, Duration::MAX).await.unwrap();
    let runtime = runtime(&store);
    runtime.start(ID, Renewal { invoice: 7 }).await.unwrap();
    runtime.wake(ID).await.unwrap();
    eventually("the check is late, and ends the wait", async || {
        let state = runtime.operator().find(key()).await;
        matches!(state, Ok(Some(KeyState::Finished { .. })))
    })
    .await;
}

async fn a_new_wait_writes_what_the_fixture_has(raw: impl RawStore) {
    let store = raw.open().await;
    let runtime = runtime(&store);
    runtime.start(ID, Renewal { invoice: 7 }).await.unwrap();
    let mut stored = String::new();
    eventually("the check has said \"not yet\"", async || {
        stored = encoded(&store.get(&key()).await.unwrap().unwrap());
        stored.contains("end_of_wait") && !stored.contains("owner")
    })
    .await;
    // The milliseconds until the next check depend on the speed of the store.
    assert_eq!(masked(&stored, 4), masked(&fixture::text(FIXTURE), 4));
}

async fn a_woken_wait_writes_what_the_fixture_has(raw: impl RawStore) {
    let store = raw.open().await;
    let runtime = runtime(&store);
    runtime.start(ID, Renewal { invoice: 7 }).await.unwrap();
    let mut stored = String::new();
    eventually("a woken check has said \"not yet\"", async || {
        stored = encoded(&store.get(&key()).await.unwrap().unwrap());
        if !stored.contains("early_checks") {
            runtime.wake(ID).await.unwrap();
        }
        stored.contains(r#""early_checks":2"#) && !stored.contains("owner")
    })
    .await;
    assert_eq!(masked(&stored, 4), masked(&fixture::text(WOKEN_FIXTURE), 4));
}
