//! The store in memory: its size stays within its limit, and it frees what it does not need.
use std::{sync::Arc, time::Duration};

use futures_util::FutureExt;
use idempotent_runtime::{
    MemoryStore,
    store::{Claim, Entry, Put, Record, Store, StoreErrorKind, Token, WhenFull},
};
use idempotent_tests::{
    http::Outcome,
    service::Service,
    store::{HOUR, fingerprint, key, record},
};
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use tokio::time::{advance, sleep};

const MIB: usize = 1 << 20;

fn claim(token: Token) -> Entry {
    Entry::Claim(Claim {
        token,
        fingerprint: fingerprint(),
        lease: HOUR,
    })
}

/// Stores a record with a body of this size.
async fn put_record(store: &MemoryStore, n: u64, bytes: usize, retention: Duration) {
    let (token, record) = (Token::unique(), record(bytes));
    let entry = Entry::Record { token, record };
    let put = store.put(&key(n), entry, retention).await.unwrap();
    assert!(matches!(put, Put::Written { .. }), "{put:?}");
}

async fn read(store: &MemoryStore, n: u64) -> Option<Arc<Record>> {
    match store.get(&key(n)).await.unwrap()? {
        Entry::Record { record, .. } => Some(record),
        _ => None,
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_store_removes_the_oldest_records() {
    let store = MemoryStore::new().try_max_bytes(MIB).unwrap();
    for n in 0..5000 {
        let bytes = if n % 100 == 0 { 50_000 } else { 200 };
        put_record(&store, n, bytes, HOUR * if n % 2 == 0 { 1 } else { 24 }).await;
        assert!(store.stored_bytes() <= MIB, "{n}: {}", store.stored_bytes());
        advance(Duration::from_millis(1)).await;
    }
    let left = store.len() as u64;
    assert!((500..2000).contains(&left), "{left}");
    for n in 0..5000 {
        let is_stored = read(&store, n).await.is_some();
        assert_eq!(is_stored, n >= 5000 - left, "record {n}, {left} are left");
    }
}

#[test]
fn a_limit_without_room_for_records_is_an_error() {
    let error = MemoryStore::new().try_max_bytes(256).unwrap_err();
    assert!(error.to_string().contains("max_bytes` is 256"), "{error}");
}

#[tokio::test]
async fn a_claim_is_never_removed() {
    let store = MemoryStore::new().try_max_bytes(MIB).unwrap();
    let token = Token::unique();
    for n in 0..500 {
        store.put(&key(n), claim(token), HOUR).await.unwrap();
    }
    for n in 1000..8000 {
        put_record(&store, n, 400, HOUR).await;
    }
    assert_eq!(store.in_progress(), 500);
    for n in 0..500 {
        let renewed = store.put(&key(n), claim(token), HOUR).await.unwrap();
        let replaced = Some(token);
        assert_eq!(renewed, Put::Written { replaced });
    }
}

#[tokio::test]
async fn a_record_that_needs_most_of_the_store_is_kept_without_its_response() {
    let store = MemoryStore::new().try_max_bytes(MIB).unwrap();
    put_record(&store, 1, 100, HOUR).await;
    put_record(&store, 2, MIB * 3 / 4, HOUR).await;
    assert_eq!(
        read(&store, 2).await.unwrap().response().unwrap().body,
        None
    );
    assert!(
        read(&store, 1)
            .await
            .unwrap()
            .response()
            .unwrap()
            .body
            .is_some()
    );
}

#[tokio::test(start_paused = true)]
async fn a_full_store_that_rejects_still_stores_the_responses_of_running_requests() {
    let store = MemoryStore::new()
        .try_max_bytes(MIB)
        .unwrap()
        .when_full(WhenFull::Reject);
    let token = Token::unique();
    for n in 0..100 {
        store.put(&key(n), claim(token), HOUR).await.unwrap();
    }
    let mut n = 1000;
    let error = loop {
        if let Err(error) = store.put(&key(n), claim(token), HOUR).await {
            break error;
        }
        put_record(&store, n, 400, HOUR).await;
        n += 1;
    };
    assert_eq!(error.kind(), StoreErrorKind::Full);
    assert!(error.to_string().contains("`max_bytes`"), "{error}");
    assert_eq!(store.len() as u64, 100 + n - 1000);

    let mut with_response = 0;
    for n in 0..100 {
        store.put(&key(n), claim(token), HOUR).await.unwrap();
        put_record(&store, n, 4000, HOUR).await;
        with_response += usize::from(
            read(&store, n)
                .await
                .unwrap()
                .response()
                .unwrap()
                .body
                .is_some(),
        );
    }
    assert!((10..90).contains(&with_response), "{with_response}");
    assert!(
        store.stored_bytes() < MIB * 5 / 4,
        "{}",
        store.stored_bytes()
    );

    advance(HOUR).await;
    store.put(&key(n), claim(token), HOUR).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn writes_remove_expired_records() {
    let store = MemoryStore::new();
    for n in 0..5_000 {
        put_record(&store, n, 20, HOUR).await;
    }
    advance(HOUR).await;
    assert!(read(&store, 1).await.is_none());
    for n in 5_000..10_000 {
        put_record(&store, n, 20, HOUR).await;
    }
    assert!(store.len() < 5_100, "{}", store.len());
}

#[test]
fn the_store_allocates_hardly_more_memory_than_its_limit() {
    for mib in 3..8 {
        let store = MemoryStore::new().try_max_bytes(mib * MIB).unwrap();
        let taken = allocation_counter::measure(|| {
            for n in 0..30_000 {
                put_record(&store, n, 213, HOUR).now_or_never().unwrap();
            }
        });
        let taken = taken.bytes_current as f64 / (mib * MIB) as f64;
        assert!((0.7..1.1).contains(&taken), "{taken} of {mib} MiB");
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_service_frees_its_memory() {
    let store = MemoryStore::new();
    let replica = Service::on([store.clone()]).replica();
    assert_eq!(replica.send("/", "tea").await.status, 201);
    assert_eq!(store.len(), 1);
    sleep(Duration::from_hours(24) + Duration::from_mins(2)).await;
    assert_eq!((store.len(), store.stored_bytes()), (0, 0));
}

#[tokio::test]
async fn a_full_store_rejects_new_requests_and_replays_old_ones() {
    let limit = 256 * 1024;
    let store = MemoryStore::new()
        .try_max_bytes(limit)
        .unwrap()
        .when_full(WhenFull::Reject);
    let service = Service::on([store.clone()]);
    let replica = service.replica();
    for n in 0..10_000 {
        let reply = replica
            .spawn_with("/", &n.to_string(), "tea")
            .await
            .unwrap();
        let expected = if n < service.runs.count() {
            ""
        } else {
            "urn:idempotency:store-unavailable"
        };
        assert_eq!(reply.problem(), expected);
    }
    let runs = service.runs.count();
    assert!(
        runs < 10_000 && runs == store.len(),
        "{runs} runs, {} records",
        store.len()
    );
    assert!(
        store.stored_bytes() <= limit * 5 / 4,
        "{} bytes",
        store.stored_bytes()
    );
    assert!(
        replica
            .spawn_with("/", "0", "tea")
            .await
            .unwrap()
            .is_replay()
    );
    // A full store is no outage, so duplicates do not run without a claim.
    for duplicate in [replica.spawn("/", "tea"), replica.spawn("/", "tea")] {
        assert_eq!(duplicate.await.unwrap().status, 503);
    }
    assert_eq!(service.runs.count(), runs);
    assert!(!replica.runtime.health().await.is_guarded());
}

#[tokio::test(start_paused = true)]
async fn metrics_show_how_full_the_store_is_and_how_long_it_keeps_records() {
    let recorder = DebuggingRecorder::new();
    let _recorder = metrics::set_default_local_recorder(&recorder);
    let store = MemoryStore::new().try_max_bytes(MIB).unwrap();
    for n in 0..4000 {
        put_record(&store, n, 400, HOUR).await;
        advance(Duration::from_millis(100)).await;
    }
    store.purge().await.unwrap();
    let left = store.len();
    let metrics = recorder.snapshotter().snapshot().into_vec();
    let value = |name| {
        let found = metrics.iter().find(|(key, ..)| key.key().name() == name);
        match found.unwrap().3 {
            DebugValue::Counter(value) => value as f64,
            DebugValue::Gauge(value) => value.into_inner(),
            DebugValue::Histogram(_) => panic!("{name} is a histogram"),
        }
    };
    assert_eq!(value("idempotency.evicted"), (4000 - left) as f64);
    assert_eq!(
        value("idempotency.stored_bytes"),
        store.stored_bytes() as f64
    );
    let seconds = left as f64 / 10.0;
    let age = value("idempotency.effective_retention");
    assert!((age - seconds).abs() < 1.0, "{age} s, expected {seconds} s");
}

#[tokio::test(start_paused = true)]
async fn responses_that_a_full_store_drops_are_counted() {
    for when_full in [WhenFull::Evict, WhenFull::Reject] {
        let recorder = DebuggingRecorder::new();
        let _recorder = metrics::set_default_local_recorder(&recorder);
        let store = MemoryStore::new()
            .try_max_bytes(MIB)
            .unwrap()
            .when_full(when_full);
        for n in 0..200 {
            put_record(&store, n, 10_000, HOUR).await;
        }
        let mut dropped = 0;
        for n in 0..200 {
            let record = read(&store, n).await.unwrap();
            dropped += u64::from(record.response().unwrap().body.is_none());
        }
        let metrics = recorder.snapshotter().snapshot().into_vec();
        let (key, .., value) = metrics
            .iter()
            .find(|(key, ..)| key.key().name() == "idempotency.unreplayable")
            .unwrap();
        let reason = key.key().labels().find(|label| label.key() == "reason");
        assert_eq!(reason.unwrap().value(), "full", "{when_full:?}");
        assert_eq!(*value, DebugValue::Counter(dropped), "{when_full:?}");
    }
}

#[tokio::test]
async fn a_store_may_have_no_limit() {
    let store = MemoryStore::new()
        .try_max_bytes(usize::MAX)
        .unwrap()
        .when_full(WhenFull::Reject);
    let replica = Service::on([store]).replica();
    for is_replay in [false, true] {
        assert_eq!(
            replica.send("/", "tea").await.outcome(),
            Outcome::new(201, is_replay)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn large_responses_do_not_evict_the_records_of_others() {
    let store = MemoryStore::new().try_max_bytes(8 * MIB).unwrap();
    put_record(&store, 0, 200, HOUR).await;
    for n in 1..=100 {
        advance(Duration::from_millis(1)).await;
        put_record(&store, n, MIB, HOUR).await;
        assert!(store.stored_bytes() <= 8 * MIB);
    }
    assert_eq!(store.len(), 101);
    for (n, has_body) in [(0, true), (1, false), (100, true)] {
        assert_eq!(
            read(&store, n)
                .await
                .unwrap()
                .response()
                .unwrap()
                .body
                .is_some(),
            has_body,
            "{n}"
        );
    }
    advance(HOUR).await;
    store.purge().await.unwrap();
    assert_eq!(store.stored_bytes(), 0);
}
