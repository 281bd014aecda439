//! The store in memory: its size stays within its limit, and it frees what it does not need.
use std::{future::poll_fn, sync::Arc, time::Duration};

use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use futures_util::FutureExt;
use idempotent_runtime::{
    ErrorKind, MemoryStore,
    store::{
        Claim, Entry, Put, Record, Store, StoreErrorKind, Token, WhenFull,
        unstable::{EntryVersion, JournalList, JournalState, Journals as _, ListPosition, Swap},
    },
};
use idempotent_tests::{
    http::{InMemory, Outcome},
    log::Log,
    service::Service,
    store::{Answer, Commands as _, HOUR, fingerprint, journal, key, record},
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

/// Panics if the key has no record.
async fn has_body(store: &MemoryStore, n: u64) -> bool {
    let record = read(store, n).await.expect("the record is stored");
    record.response().unwrap().body.is_some()
}

fn store_of_one_mib(when_full: WhenFull) -> MemoryStore {
    let store = MemoryStore::new().try_max_bytes(MIB).unwrap();
    store.when_full(when_full)
}

/// Claims a key, and replaces the claim with `entry`, as a workflow does.
async fn swap_in(store: &MemoryStore, n: u64, entry: Entry, lifetime: Duration) -> Answer<Swap> {
    let token = Token::unique();
    store.put(&key(n), claim(token), HOUR).await.unwrap();
    let claimed = EntryVersion::Claim { token };
    store.swap(&key(n), claimed, Some(entry), lifetime).await
}

async fn open_journal(store: &MemoryStore, n: u64) -> Answer<Swap> {
    let entry = Entry::Journal(journal(JournalState::Open));
    swap_in(store, n, entry, Duration::MAX).await
}

/// Stores the record with which a workflow ends.
async fn close_journal(store: &MemoryStore, n: u64, bytes: usize, retention: Duration) {
    let mut record = Arc::unwrap_or_clone(record(bytes));
    record.journal = Some("{}".to_owned());
    let (token, record) = (Token::unique(), Arc::new(record));
    let entry = Entry::Record { token, record };
    swap_in(store, n, entry, retention).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn by_default_a_flood_blocks_new_keys_for_an_hour_and_evicts_no_recent_record() {
    let (log, _guard) = Log::begin();
    let store = MemoryStore::new().try_max_bytes(16 << 10).unwrap();
    let service = Service::on([store]);
    let replica = service.replica();
    let order = async |key: &str| replica.spawn_with("/", key, "tea").await.unwrap();
    order("old").await.assert_fresh(201);
    advance(HOUR / 2).await;
    order("recent").await.assert_fresh(201);
    advance(HOUR / 2).await;

    for n in 0..100 {
        order(&format!("flood-{n}")).await;
    }
    let runs = service.runs.count();
    order("recent").await.assert_replayed(201);
    order("new").await.assert_fresh(503);
    assert_eq!(service.runs.count(), runs);
    let [eviction] = log.with("discards").try_into().unwrap();
    let rejection = log.with("gets a 503").remove(0);
    for line in [eviction, rejection] {
        assert!(line.contains("`max_bytes`"), "{line}");
    }

    advance(HOUR).await;
    order("new").await.assert_fresh(201);
    order("old").await.assert_fresh(201);
}

#[tokio::test(start_paused = true)]
async fn by_default_old_records_give_way_to_a_large_response() {
    let store = store_of_one_mib(WhenFull::default());
    for n in 0..400 {
        put_record(&store, n, 2000, 2 * HOUR).await;
    }
    put_record(&store, 400, 400_000, HOUR).await;
    assert!(!has_body(&store, 400).await);
    advance(HOUR).await;
    put_record(&store, 401, 400_000, HOUR).await;
    assert!(has_body(&store, 401).await);
}

#[tokio::test(start_paused = true)]
async fn by_default_large_responses_give_way_before_a_key_is_rejected() {
    let store = store_of_one_mib(WhenFull::default());
    for n in 0..100 {
        store
            .put(&key(n), claim(Token::unique()), HOUR)
            .await
            .unwrap();
        put_record(&store, n, 50_000, HOUR).await;
        advance(Duration::from_millis(1)).await;
    }
    assert!(!has_body(&store, 0).await);
    assert!(has_body(&store, 99).await);
}

#[tokio::test(start_paused = true)]
async fn a_full_store_removes_the_oldest_records() {
    let store = store_of_one_mib(WhenFull::Evict);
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
    assert!(MemoryStore::new().try_max_bytes((16 << 10) - 1).is_err());
    assert!(MemoryStore::new().try_max_bytes(16 << 10).is_ok());
}

#[test]
fn a_malformed_namespace_is_an_error() {
    let error = MemoryStore::with_namespace("my shop").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Configuration);
}

#[tokio::test(start_paused = true)]
async fn the_default_limit_is_256_mib() {
    let store = MemoryStore::new();
    // All keys share one body, so the test needs little memory.
    let record = record(MIB);
    for n in 0..300 {
        let key = key(n);
        let stored = store.complete(&key, Token::unique(), Arc::clone(&record), HOUR);
        stored.await.unwrap();
    }
    assert_eq!(store.stored_bytes().div_ceil(MIB), 256);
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

#[tokio::test(start_paused = true)]
async fn a_write_keeps_the_records_that_follow_an_expired_one() {
    let store = MemoryStore::new();
    for n in 0..200 {
        put_record(&store, n, 20, if n < 100 { HOUR } else { 2 * HOUR }).await;
    }
    advance(HOUR).await;
    for n in 200..500 {
        put_record(&store, n, 20, HOUR).await;
    }
    for n in 100..500 {
        assert!(read(&store, n).await.is_some(), "record {n}");
    }
    assert_eq!(store.len(), 400);
}

#[tokio::test(start_paused = true)]
async fn a_full_store_evicts_nothing_if_an_expired_record_makes_room() {
    for when_full in [WhenFull::Evict, WhenFull::Reject] {
        let recorder = DebuggingRecorder::new();
        let _recorder = metrics::set_default_local_recorder(&recorder);
        let store = store_of_one_mib(when_full);
        put_record(&store, 0, 3000, HOUR).await;
        advance(Duration::from_secs(1)).await;
        let mut last = 1;
        while store.stored_bytes() < MIB - 2000 {
            put_record(&store, last, 1000, 2 * HOUR).await;
            last += 1;
        }
        advance(HOUR).await;
        put_record(&store, last, 3000, HOUR).await;

        assert!(store.stored_bytes() <= MIB, "{when_full:?}");
        for n in 1..=last {
            assert!(read(&store, n).await.is_some(), "{when_full:?}: record {n}");
        }
        for (key, .., value) in recorder.snapshotter().snapshot().into_vec() {
            if key.key().name() == "idempotency.evicted" {
                assert_eq!(value, DebugValue::Counter(0), "{when_full:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_purge_removes_exactly_the_expired_records() {
    let store = MemoryStore::new();
    for n in 0..200 {
        let retention = if n % 2 == 0 { HOUR } else { 2 * HOUR };
        if n < 100 {
            put_record(&store, n, 20, retention).await;
        } else {
            close_journal(&store, n, 20, retention).await;
        }
    }
    advance(HOUR).await;
    assert_eq!(store.purge().await.unwrap(), 100);
    for n in (1..200).step_by(2) {
        assert!(read(&store, n).await.is_some(), "record {n}");
    }
    assert_eq!(store.len(), 100);
}

#[test]
fn the_store_allocates_hardly_more_memory_than_its_limit() {
    for mib in 3..8 {
        let store = MemoryStore::new().when_full(WhenFull::Evict);
        let store = store.try_max_bytes(mib * MIB).unwrap();
        let taken = allocation_counter::measure(|| {
            for n in 0..30_000 {
                put_record(&store, n, 213, HOUR).now_or_never().unwrap();
            }
        });
        let taken = taken.bytes_current as f64 / (mib * MIB) as f64;
        assert!((0.7..1.1).contains(&taken), "{taken} of {mib} MiB");
    }
}

#[tokio::test]
async fn a_header_counts_with_more_than_its_text() {
    let store = MemoryStore::new();
    let headers = vec![(header::VIA, HeaderValue::from_static("a")); 100];
    let record = Arc::new(Record::new(fingerprint(), StatusCode::OK, headers, None));
    store
        .complete(&key(0), Token::unique(), record, HOUR)
        .await
        .unwrap();
    assert!(store.stored_bytes() > 100 * size_of::<(HeaderName, HeaderValue)>());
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
    let store = MemoryStore::new().when_full(WhenFull::Evict);
    let store = store.try_max_bytes(MIB).unwrap();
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

#[tokio::test(start_paused = true)]
async fn a_record_above_4_kib_loses_its_response_instead_of_being_evicted() {
    for (bytes, is_kept) in [(3500, false), (4100, true)] {
        let store = store_of_one_mib(WhenFull::Evict);
        for n in 0..400 {
            put_record(&store, n, bytes, HOUR).await;
            advance(Duration::from_millis(1)).await;
        }
        assert_eq!(read(&store, 0).await.is_some(), is_kept, "{bytes}");
    }
}

#[tokio::test(start_paused = true)]
async fn large_responses_that_have_expired_leave_their_room_to_new_ones() {
    let store = store_of_one_mib(WhenFull::Evict);
    put_record(&store, 0, MIB / 3, HOUR).await;
    advance(HOUR).await;
    store.purge().await.unwrap();
    for n in 1..300 {
        put_record(&store, n, 3000, HOUR).await;
    }
    advance(Duration::from_secs(1)).await;
    put_record(&store, 300, MIB / 3, HOUR).await;
    assert!(has_body(&store, 300).await);
}

#[tokio::test(start_paused = true)]
async fn a_store_that_rejects_keeps_its_first_responses_up_to_an_eighth_above_its_limit() {
    let store = store_of_one_mib(WhenFull::Reject);
    for n in 0..40 {
        // With its overhead, each record needs almost 1/32 of the store.
        put_record(&store, n, MIB / 32 - 500, HOUR).await;
    }
    for n in 0..40 {
        assert_eq!(has_body(&store, n).await, n < 36, "record {n}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_store_evicts_records_for_a_new_journal_or_rejects_it() {
    for when_full in [WhenFull::Evict, WhenFull::Reject] {
        let store = store_of_one_mib(when_full);
        let token = Token::unique();
        store.put(&key(0), claim(token), HOUR).await.unwrap();
        for n in 1..400 {
            put_record(&store, n, 3000, HOUR).await;
        }
        let mut journal = journal(JournalState::Open);
        journal.content = vec![b'x'; 10_000].into();
        let (claimed, new) = (EntryVersion::Claim { token }, Entry::Journal(journal));
        let opened = store.swap(&key(0), claimed, Some(new), Duration::MAX).await;
        if when_full == WhenFull::Reject {
            assert_eq!(opened.unwrap_err().kind(), StoreErrorKind::Full);
        } else {
            opened.unwrap();
            assert!(store.stored_bytes() <= MIB);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn no_journal_opens_after_workflows_have_used_half_of_the_store() {
    let store = store_of_one_mib(WhenFull::Evict);
    close_journal(&store, 0, MIB / 2 - 1000, HOUR).await;
    open_journal(&store, 1).await.unwrap();
    close_journal(&store, 2, 1000, HOUR).await;
    let error = open_journal(&store, 3).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Full);
}

#[tokio::test(start_paused = true)]
async fn the_responses_of_workflows_leave_a_quarter_of_the_store_to_other_records() {
    let store = store_of_one_mib(WhenFull::Evict);
    for n in 0..4 {
        close_journal(&store, n, MIB / 4 - 1000, HOUR).await;
        assert_eq!(has_body(&store, n).await, n < 3, "record {n}");
    }
    // A large response gets at most half of that quarter.
    for (n, bytes, fits) in [(4, MIB / 7, false), (5, MIB / 9, true)] {
        put_record(&store, n, bytes, HOUR).await;
        assert_eq!(has_body(&store, n).await, fits, "{bytes}");
    }
}

#[test]
fn the_store_counts_what_the_results_of_jobs_allocate() {
    let tokio = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    let InMemory { runtime, store } = InMemory::shared();
    let run_jobs = async {
        for n in 0..100 {
            // Its JSON is just longer than a power of two.
            let report = async || Ok::<_, ()>(vec!["x".repeat(100); 170]);
            runtime.once(&n.to_string(), HOUR, report).await.unwrap();
        }
    };
    let taken = allocation_counter::measure(|| tokio.block_on(run_jobs));
    let taken = taken.bytes_current as f64 / store.stored_bytes() as f64;
    assert!((0.9..1.1).contains(&taken), "{taken}");
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "much-time"), ignore = "takes seconds")]
async fn a_purge_removes_few_records_in_each_poll() {
    let store = MemoryStore::new();
    for n in 0..100_000 {
        put_record(&store, n, 0, if n % 10 == 0 { HOUR * 2 } else { HOUR }).await;
    }
    advance(HOUR).await;
    let mut purge = store.purge();
    let purged = poll_fn(|cx| {
        let before = store.len();
        let poll = purge.as_mut().poll(cx);
        assert!(before - store.len() <= 2000);
        poll
    });
    assert_eq!((purged.await.unwrap(), store.len()), (90_000, 10_000));
}

/// A search of the operator reads one page after another.
#[tokio::test]
async fn each_page_of_journals_yields() {
    let store = MemoryStore::new();
    let page = store.list(JournalList::Open, ListPosition::START, 100);
    assert!(page.now_or_never().is_none());
}
