//! The size of a record in the memory store, and the time of a claim among many records.

use std::{hint::black_box, sync::Arc, time::Duration};

use axum::http::{HeaderValue, StatusCode, header};
use bytes::Bytes;
use cpu_time::ProcessTime;
use futures_util::FutureExt as _;
use idempotent_runtime::{
    MemoryStore,
    store::{Claim, Entry, Fingerprint, Put, Record, StorageKey, Store, Token},
};
use sha2::{Digest, Sha256};

const DAY: Duration = Duration::from_hours(24);
const LEASE: Duration = Duration::from_secs(30);
const CLAIMS: u64 = 10_000;
const ROUNDS: usize = 21;

pub(crate) fn report() {
    let few = filled(0, 10_000);
    let before = resident();
    let many = filled(1 << 32, 1_000_000);
    println!("BYTES per_record {}", (resident() - before) / 1_000_000);
    let mut at_few = Vec::new();
    let mut at_many = Vec::new();
    for round in 0..ROUNDS as u64 {
        at_few.push(claim_cost(&few, round));
        at_many.push(claim_cost(&many, round));
    }
    super::stats::print_comparison("claim", &["10k", "1m"], &[at_few, at_many]);
}

/// A store with this many records of 213 bytes and one header.
fn filled(from: u64, records: u64) -> MemoryStore {
    let store = MemoryStore::new()
        .try_max_bytes(8 << 30)
        .expect("a valid limit");
    for n in from..from + records {
        let token = Token::unique();
        let headers = vec![(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/json"),
        )];
        let body = Some(Bytes::from(vec![b'x'; 213]));
        let record = Record::new(fingerprint(), StatusCode::CREATED, headers, body);
        let record = Arc::new(record);
        drop(
            store
                .put(&key(n), Entry::Record { token, record }, DAY)
                .now_or_never(),
        );
    }
    store
}

/// Returns the seconds per claim of a new key. Releases the claims afterwards.
fn claim_cost(store: &MemoryStore, round: u64) -> f64 {
    let keys: Vec<_> = (0..CLAIMS)
        .map(|n| key((1 << 48) + round * CLAIMS + n))
        .collect();
    let token = Token::unique();
    let start = ProcessTime::now();
    for key in &keys {
        let claim = Entry::Claim(Claim {
            token,
            fingerprint: fingerprint(),
            lease: LEASE,
        });
        let claimed = store.put(black_box(key), claim, LEASE).now_or_never();
        assert!(matches!(claimed, Some(Ok(Put::Written { .. }))));
    }
    let spent = start.elapsed();
    for key in &keys {
        drop(store.remove(key, token).now_or_never());
    }
    spent.as_secs_f64() / CLAIMS as f64
}

fn key(n: u64) -> StorageKey {
    StorageKey::from_bytes(Sha256::digest(n.to_be_bytes()).into())
}

fn fingerprint() -> Fingerprint {
    Fingerprint::from_parts(1, [7; 32])
}

/// Returns the resident set size in bytes.
fn resident() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").expect("Linux");
    let pages = statm
        .split(' ')
        .nth(1)
        .and_then(|pages| pages.parse::<u64>().ok())
        .expect("a number of pages");
    pages * 4096
}
