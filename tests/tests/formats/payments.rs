//! Payments that an earlier version has left open.

use std::{sync::Arc, time::Duration};

use idempotent_runtime::{
    MemoryStore,
    operator::{Decision, KeyState},
    store::{Entry, Store as _},
};
use idempotent_tests::wait::eventually;
use sqlx::Sqlite;
use tokio::time::sleep;

use crate::{
    fixture::{self, Request, encoded, masked},
    recorded_service::{RECEIPT, RecordedService},
    store::{Database, RawStore, on_stores},
};

on_stores! { [redis, postgres, sqlite]
    retries_finish_stored_payments_with_the_same_provider_keys
    the_worker_finishes_stored_payments_with_the_same_provider_keys
    stored_unknown_outcomes_wait_for_a_decision
}

const DUE: [&str; 5] = [
    "open_running",
    "open_crashes",
    "open_failed",
    "open_salted",
    "open_cancelled",
];
const WAITING: [&str; 2] = ["open_paused", "open_journal_full"];
/// The journal of the request `open_running`, with a digest in each step.
const WITH_INPUTS: &str = "with_inputs/open_running.txt";

async fn retries_finish_stored_payments_with_the_same_provider_keys(raw: impl RawStore) {
    let service = RecordedService::on(raw.open_loaded().await);
    for request in WAITING.map(Request::named) {
        let reply = service.send("/payments", &request.name).await;
        assert!(!reply.status.is_success(), "{}", request.name);
        service
            .runtime
            .operator()
            .resume(request.key())
            .await
            .unwrap();
    }
    for name in DUE.into_iter().chain(WAITING).chain(["record_of_payment"]) {
        assert_eq!(
            service.send("/payments", name).await.text(),
            RECEIPT,
            "{name}"
        );
        assert_eq!(service.take_effects(), Request::named(name).calls, "{name}");
    }
    let closed = Request::named("record_of_payment");
    let finished = Request::named("open_running");
    finished.assert_at_stage(&closed.name, &service.entry(&finished).await);
    let journal = service
        .runtime
        .operator()
        .closed_journal(closed.key())
        .await;
    assert_eq!(journal.unwrap().unwrap().steps.len(), 5);
}

async fn the_worker_finishes_stored_payments_with_the_same_provider_keys(raw: impl RawStore) {
    let service = RecordedService::with_worker(raw.open_loaded().await);
    let mut calls = Vec::new();
    for request in DUE.map(Request::named) {
        eventually("the worker finishes the payment", async || {
            let state = service.runtime.operator().find(request.key()).await;
            matches!(state, Ok(Some(KeyState::Finished { .. })))
        })
        .await;
        assert_eq!(
            service.send("/payments", &request.name).await.text(),
            RECEIPT
        );
        calls.extend(request.calls);
    }
    let mut effects = service.take_effects();
    effects.sort();
    calls.sort();
    assert_eq!(effects, calls);
}

async fn stored_unknown_outcomes_wait_for_a_decision(raw: impl RawStore) {
    let service = RecordedService::on(raw.open_loaded().await);
    let parked = Request::named("open_needs_decision");
    assert_eq!(service.send("/payments", &parked.name).await.status, 409);

    let journal = service
        .runtime
        .operator()
        .journal(parked.key())
        .await
        .unwrap()
        .unwrap();
    let (version, result) = (journal.version.unwrap(), Decision::step_result("ship-1"));
    service
        .runtime
        .operator()
        .decide(parked.key(), version, result)
        .await
        .unwrap();
    assert_eq!(
        service.send("/payments", &parked.name).await.text(),
        RECEIPT
    );
    assert_eq!(service.take_effects(), [""; 0]);
}

#[tokio::test]
async fn a_rewritten_journal_keeps_every_field() {
    let content = |entry| match entry {
        Entry::Journal(journal) => String::from_utf8(journal.content.to_vec()).unwrap(),
        other => panic!("{other:?}"),
    };
    let database = Database::<Sqlite>::new().await;
    let service = RecordedService::on(database.open_loaded().await);
    // A pause would also remove the owners of the first two.
    for name in DUE
        .into_iter()
        .skip(2)
        .chain(WAITING)
        .chain(["open_needs_decision"])
    {
        let request = Request::named(name);
        service
            .runtime
            .operator()
            .pause(request.key())
            .await
            .unwrap();
        let without_pause = |entry| content(entry).replace(r#","is_paused":true"#, "");
        assert_eq!(
            without_pause(service.entry(&request).await),
            without_pause(request.entry())
        );
    }
}

#[tokio::test]
async fn a_new_payment_writes_what_the_fixtures_have() {
    let database = Database::<Sqlite>::new().await;
    let service = RecordedService::on(database.open().await);
    let request = Request::named("open_running");
    assert_eq!(
        service.send("/payments", &request.name).await.text(),
        RECEIPT
    );
    assert_eq!(
        masked(&encoded(&service.seen(&request.name)), 10),
        masked(&fixture::text(WITH_INPUTS), 10)
    );
    request.assert_at_stage("record_of_payment", &service.entry(&request).await);
    service
        .runtime
        .operator()
        .forget(request.key())
        .await
        .unwrap();
    request.assert_at_stage("empty_journal", &service.entry(&request).await);
}

#[tokio::test(start_paused = true)]
async fn a_retry_finishes_a_stored_payment_whose_steps_all_have_inputs() {
    let store = MemoryStore::with_namespace("tests").unwrap();
    let request = Request::named("open_running");
    let entry = Entry::from_bytes(fixture::text(WITH_INPUTS), Duration::ZERO).unwrap();
    let key = request.key();
    store.put(&key, entry, Duration::MAX).await.unwrap();
    // The lease of the stored attempt ends.
    sleep(Duration::from_mins(1)).await;
    let service = RecordedService::on(Arc::new(store));
    let reply = service.send("/payments", &request.name).await;
    assert_eq!(reply.text(), RECEIPT);
    assert_eq!(service.take_effects(), request.calls);
}

#[tokio::test]
async fn a_forgotten_payment_runs_again_with_the_stored_salt() {
    let database = Database::<Sqlite>::new().await;
    let service = RecordedService::on(database.open_loaded().await);
    let request = Request::named("empty_journal");
    assert_eq!(
        service.send("/payments", &request.name).await.text(),
        RECEIPT
    );
    assert_eq!(service.take_effects(), request.calls);
}
