//! This version meets what a newer version has written, during a deployment or after a rollback.

use std::{sync::Arc, time::Duration};

use idempotent_runtime::store::{
    Entry, StoreErrorKind,
    unstable::{AgeRange, JournalList, ListPosition},
};
use idempotent_tests::store::HOUR;
use redis::Commands as _;

use crate::{
    fixture::{Request, encoded},
    recorded_service::RecordedService,
    store::{RawStore, Redis, on_stores},
};

on_stores! { [redis, postgres, sqlite]
    a_journal_with_an_unknown_field_or_variant_is_neither_run_nor_changed
}

async fn a_journal_with_an_unknown_field_or_variant_is_neither_run_nor_changed(raw: impl RawStore) {
    let store = raw.open_loaded().await;
    let service = RecordedService::on(Arc::clone(&store));
    let request = Request::named("open_running");
    let (key, fixture) = (request.key(), request.bytes());
    // The first field of each kind of object.
    let fields = ["format", "token", "route", "name", "kind"];
    let fields = fields.map(|name| (format!("{{\"{name}\""), format!("{{\"later\":1,\"{name}\"")));
    let variants = [
        (r#""format":1"#, r#""format":2"#),
        (r#""kind":"call""#, r#""kind":"later""#),
        (r#""state":"skipped""#, r#""state":"later""#),
        (r#""input":"#, r#""parked":"later","input":"#),
    ];
    let fields = fields.iter().map(|(old, new)| (old.as_str(), new.as_str()));
    for (old, new) in fields.chain(variants) {
        let newer = Entry::from_bytes(fixture.replacen(old, new, 1), HOUR).unwrap();
        let journals = store.journals().unwrap();
        journals
            .swap(&key, newer.version(), Some(newer), Duration::MAX)
            .await
            .unwrap();
        let before = encoded(&service.entry(&request).await);

        assert_eq!(
            service.send("/payments", &request.name).await.status,
            503,
            "{new}"
        );
        assert!(
            service.runtime.operator().pause(key).await.is_err(),
            "{new}"
        );
        assert_eq!(encoded(&service.entry(&request).await), before);
    }
    assert_eq!(service.take_effects(), [""; 0]);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_journal_of_a_newer_format_stays_in_the_index_of_redis() {
    let raw = Redis::start();
    let store = raw.open_loaded().await;
    let request = Request::named("open_running");
    let mut redis = raw.connect();
    let keys: Vec<String> = redis.keys(format!("*{}", request.key())).unwrap();
    let before = raw.dump().await;

    let () = redis
        .set(&keys[0], request.bytes().replace("IDP1J", "IDP2J"))
        .unwrap();
    let journals = store.journals().unwrap();
    journals
        .list_due("payment", AgeRange::ALL, ListPosition::START, 20)
        .await
        .unwrap();
    journals
        .list(JournalList::Open, ListPosition::START, 20)
        .await
        .unwrap();
    let () = redis.set(&keys[0], request.bytes()).unwrap();
    assert_eq!(raw.dump().await, before);
}

#[test]
fn an_unknown_field_of_a_record_is_ignored() {
    let request = Request::named("record");
    let newer = request
        .bytes()
        .replacen("{\"", "{\"later\":{\"a\":[1]},\"", 1);
    assert_ne!(newer, request.bytes());
    assert_eq!(Entry::from_bytes(newer, HOUR).unwrap(), request.entry());
}

#[track_caller]
fn assert_unreadable(bytes: impl Into<Vec<u8>>, reason: &str) {
    let error = Entry::from_bytes(bytes.into(), HOUR).unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Unreadable);
    assert!(format!("{error:#}").contains(reason), "{error:#}");
}

#[test]
fn a_newer_or_damaged_or_foreign_value_is_an_error_and_never_an_entry() {
    for request in Request::all() {
        let text = request.bytes();
        assert_unreadable(text.replacen("IDP1", "IDP2", 1), "upgrade all replicas");
        if request.is_journal() {
            assert_unreadable(text.replacen('\n', " later\n", 1), "keep it");
            continue;
        }
        assert_unreadable(format!("{text}x"), "is damaged");
        for position in 0..=text.find('\n').unwrap() {
            let mut changed = text.clone().into_bytes();
            changed[position] = b'+';
            assert_unreadable(changed, "");
        }
    }
    let parked = Request::named("open_needs_decision").bytes();
    assert_unreadable(parked.replacen("payment:parked", "later", 1), "keep it");
    let record = Request::named("record_with_headers").bytes();
    for (old, new) in [
        ("\"status\":201", "\"status\":20"),
        ("\"status\"", "\"x\""),
        ("\"headers\"", "\"x\""),
        ("\"latin1\":[1]", "\"latin1\":[-1]"),
        ("\"body\":9", "\"body\":8"),
        ("\"body\":9", "\"body\":null"),
        ("\"body\":9", "\"x\":9"),
        ("location", "loca tion"),
        ("/orders", "\\n"),
        ("IDP1C", "IDP1P"),
    ] {
        assert_unreadable(record.replacen(old, new, 1), "is damaged");
    }
    for foreign in ["", "42", "{\"status\":201}"] {
        assert_unreadable(foreign, "another program");
    }
}
