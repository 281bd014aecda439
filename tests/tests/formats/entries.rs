//! Claims, records and journals in each store.

use std::{convert::Infallible, time::Duration};

use idempotent_runtime::{
    operator::KeyState,
    store::{
        Entry, Put, Store,
        unstable::{AgeRange, JournalList, ListPosition},
    },
};
use idempotent_tests::by_key::ByKey as _;
use sqlx::Sqlite;

use crate::{
    fixture::{Request, encoded},
    recorded_service::{DECADES, RecordedService},
    store::{Database, RawStore, on_stores},
};

on_stores! { [redis, cache, postgres, sqlite]
    stored_entries_are_read
    entries_are_stored_as_in_the_fixtures
    retries_get_the_stored_outcome
}

on_stores! { [redis, postgres, sqlite]
    stored_journals_are_listed_and_counted
}

fn requests_for(store: &dyn Store) -> impl Iterator<Item = Request> {
    let has_journals = store.journals().is_some();
    Request::all()
        .into_iter()
        .filter(move |request| has_journals || !request.is_journal())
}

#[test]
fn the_public_encoding_is_that_of_the_fixtures() {
    for request in Request::all() {
        assert_eq!(encoded(&request.entry()), request.bytes());
    }
}

async fn stored_entries_are_read(raw: impl RawStore) {
    let store = raw.open_loaded().await;
    for request in requests_for(&*store) {
        let entry = store.get(&request.key()).await.unwrap();
        assert_eq!(entry.as_ref().map(encoded), Some(request.bytes()));
    }
}

async fn entries_are_stored_as_in_the_fixtures(raw: impl RawStore) {
    let store = raw.open().await;
    for request in requests_for(&*store) {
        let lifetime = if request.is_open() {
            Duration::MAX
        } else {
            DECADES
        };
        let put = store.put(&request.key(), request.entry(), lifetime).await;
        assert_eq!(put.unwrap(), Put::Written { replaced: None });
    }
    let written = raw.dump().await;
    raw.load().await;
    let fixtures = raw.dump().await;
    for (written, fixture) in written.iter().zip(&fixtures) {
        assert_eq!(written, fixture);
    }
    assert_eq!(written.len(), fixtures.len());
}

async fn retries_get_the_stored_outcome(raw: impl RawStore) {
    let service = RecordedService::on(raw.open_loaded().await);
    let reply = service.send("/orders", "record").await;
    reply.assert_replayed(201);
    assert_eq!(reply.text(), "order 7");

    let reply = service.send("/orders", "record_with_headers").await;
    reply.assert_replayed(201);
    assert_eq!(reply.text(), "{\"id\":7}\n");
    assert_eq!(reply.headers["etag"], &b"\"\xe9\xff\t\""[..]);
    assert_eq!(reply.headers["x-name"], "é\\".as_bytes());
    let links: Vec<_> = reply.headers.get_all("link").iter().collect();
    assert_eq!(links, ["</a>", ""]);
    assert!(reply.headers["x-secret"].is_sensitive());

    for (name, problem) in [
        ("record_without_body", "response-unavailable"),
        ("record_of_unknown_outcome", "outcome-unknown"),
    ] {
        let reply = service.send("/orders", name).await;
        assert_eq!(reply.status, 409, "{name}");
        assert!(reply.problem().ends_with(problem), "{}", reply.problem());
    }

    let once = service
        .runtime
        .once("record_of_once", Duration::from_hours(24), async || {
            Ok::<_, Infallible>(vec![0])
        });
    assert_eq!(once.await, Ok(vec![1, 2]));
    let state = service
        .runtime
        .find_key(None, "POST /orders", "claim")
        .await;
    assert_eq!(state.unwrap(), Some(KeyState::Running));
    assert_eq!(service.take_effects(), [""; 0]);
}

async fn stored_journals_are_listed_and_counted(raw: impl RawStore) {
    let store = raw.open_loaded().await;
    let journals = store.journals().unwrap();
    let Entry::Journal(payment) = Request::named("open_running").entry() else {
        panic!("not a journal");
    };
    let stats = journals.stats().await.unwrap();
    assert_eq!([stats.open, stats.in_doubt, stats.crashing], [9, 6, 1]);
    assert_eq!([stats.parked, stats.paused, stats.waiting], [2, 1, 1]);
    assert_eq!(stats.overdue, 6);
    assert_eq!(stats.stuck_age, stats.oldest_age);
    let of_caller = journals.count_open(payment.caller.unwrap()).await;
    assert_eq!(of_caller.unwrap(), 8);
    let open = journals
        .list(JournalList::Open, ListPosition::START, 20)
        .await
        .unwrap();
    let due = journals
        .list_due("payment", AgeRange::ALL, ListPosition::START, 20)
        .await;
    assert_eq!((open.len(), due.unwrap().len()), (9, 5));
    for (list, count) in [
        (JournalList::Parked, 2),
        (JournalList::Paused, 1),
        (JournalList::InDoubt, 7),
    ] {
        let listed = journals.list(list, ListPosition::START, 20).await;
        assert_eq!(listed.unwrap().len(), count, "{list:?}");
    }
}

#[tokio::test]
async fn new_requests_write_what_the_fixtures_have() {
    let database = Database::<Sqlite>::new().await;
    let service = RecordedService::on(database.open().await);
    service.send("/orders", "record").await.assert_fresh(201);
    Request::named("record").assert_at_stage("claim", &service.seen("record"));

    let once = service
        .runtime
        .once("record_of_once", Duration::from_hours(24), async || {
            Ok::<_, Infallible>(vec![1, 2])
        });
    once.await.unwrap();
    service.runtime.drain(Duration::from_mins(1)).await.unwrap();
    for request in ["record", "record_of_once"].map(Request::named) {
        request.assert_like(&service.entry(&request).await);
    }
}
