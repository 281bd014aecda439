//! A later version may write notes into a journal. This version keeps them, and ignores them.

use std::{sync::Arc, time::Duration};

use axum::http::StatusCode;
use idempotent_runtime::{
    operator::{Decision, JournalFilter},
    store::{Entry, Store},
};
use idempotent_tests::store::HOUR;
use serde_json::{Value, json};
use sqlx::Sqlite;

use crate::{
    fixture::{Request, encoded},
    recorded_service::{RECEIPT, RecordedService},
    store::{Database, RawStore, on_stores},
};

on_stores! { [redis, postgres, sqlite]
    an_attempt_keeps_the_notes_and_does_not_act_on_them
    operators_keep_the_notes
    notes_that_are_no_object_are_unreadable
}

/// As a `serde_json::Value`, the fields would be sorted, and the numbers would be rounded.
const NOTES: &str = r#"{"is_paused":true,"by":"\u00e9\n","at":[25000000000000000001, 0.10]}"#;

async fn add_notes(store: &dyn Store, request: &Request, notes: &str) {
    let fixture = request.bytes();
    let bytes = format!("{},\"notes\":{notes}}}", fixture.strip_suffix('}').unwrap());
    let entry = Entry::from_bytes(bytes, HOUR).unwrap();
    let lifetime = if request.is_open() {
        Duration::MAX
    } else {
        HOUR
    };
    let (journals, key) = (store.journals().unwrap(), request.key());
    let swap = journals.swap(&key, entry.version(), Some(entry), lifetime);
    swap.await.unwrap();
}

/// Checks an open journal and its summary, or the journal in a record.
#[track_caller]
fn assert_has_notes(entry: &Entry) {
    let text = encoded(entry);
    let (_, content) = text.split_once('\n').unwrap();
    let journals = if let Entry::Journal(_) = entry {
        content.to_owned()
    } else {
        let record: Value = serde_json::from_str(content.lines().next().unwrap()).unwrap();
        record["journal"].as_str().unwrap().to_owned()
    };
    let end = format!("\"notes\":{NOTES}}}");
    assert!(journals.lines().all(|line| line.ends_with(&end)), "{text}");
}

async fn assert_finishes_with_notes(raw: impl RawStore, request: Request) {
    let store = raw.open_loaded().await;
    add_notes(&*store, &request, NOTES).await;
    let service = RecordedService::on(store);
    let reply = service.send("/payments", &request.name).await;
    assert_eq!(reply.text(), RECEIPT);
    assert_eq!(service.take_effects(), request.calls);
    assert_has_notes(&service.seen(&request.name));
    assert_has_notes(&service.entry(&request).await);
}

async fn an_attempt_keeps_the_notes_and_does_not_act_on_them(raw: impl RawStore) {
    assert_finishes_with_notes(raw, Request::named("open_failed")).await;
}

/// A new payment needs SQLite for its transaction.
#[tokio::test]
async fn a_new_workflow_keeps_the_notes_of_an_empty_journal() {
    let database = Database::<Sqlite>::new().await;
    assert_finishes_with_notes(database, Request::named("empty_journal")).await;
}

async fn operators_keep_the_notes(raw: impl RawStore) {
    let store = raw.open_loaded().await;
    let service = RecordedService::on(Arc::clone(&store));
    let request = Request::named("open_needs_decision");
    let (operator, key) = (service.runtime.operator(), request.key());
    let check = async || assert_has_notes(&service.entry(&request).await);
    let decide = async |decision| {
        let version = operator.journal(key).await.unwrap().unwrap().version;
        let decided = operator.decide(key, version.unwrap(), decision);
        decided.await.unwrap();
    };
    add_notes(&*store, &request, NOTES).await;

    // With this result, the journal gets a summary.
    decide(Decision::step_result("x".repeat(5000))).await;
    check().await;
    let list = operator.journals(&JournalFilter::new()).await.unwrap();
    assert!(list.journals.iter().any(|journal| journal.id == key));
    operator.pause(key).await.unwrap();
    check().await;
    operator.cancel(key).await.unwrap();
    check().await;
    operator.resume(key).await.unwrap();
    check().await;
    decide(Decision::close(StatusCode::GONE, "cancelled")).await;
    check().await;
    assert!(operator.closed_journal(key).await.unwrap().is_some());
}

async fn notes_that_are_no_object_are_unreadable(raw: impl RawStore) {
    let store = raw.open_loaded().await;
    let service = RecordedService::on(Arc::clone(&store));
    let request = Request::named("open_failed");
    for notes in ["null", "7", "\"{}\"", "[{}]", r#"{},"later":{}"#] {
        add_notes(&*store, &request, notes).await;
        let reply = service.send("/payments", &request.name).await;
        assert_eq!(reply.status, 503, "{notes}");
    }
    assert_eq!(service.take_effects(), [""; 0]);
}

#[tokio::test]
async fn notes_do_not_fill_a_journal() {
    let database = Database::<Sqlite>::new().await;
    let store = database.open_loaded().await;
    let request = Request::named("empty_journal");
    let notes = json!({ "text": "x".repeat(2 << 20) }).to_string();
    add_notes(&*store, &request, &notes).await;
    let service = RecordedService::on(store);
    let reply = service.send("/payments", &request.name).await;
    assert_eq!(reply.text(), RECEIPT);
}
