//! The same handler with this library and with other libraries, in one process and one run.
//!
//! `benches/README.md` describes the method and the output.
#![expect(
    clippy::expect_used,
    clippy::print_stdout,
    reason = "a benchmark prints, and panics where it cannot measure"
)]

mod variant;
mod service;
#[expect(dead_code, reason = "this benchmark has no outage")]
#[path = "../common/redis_server.rs"]
mod redis_server;
#[path = "../common/stats.rs"]
mod stats;

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use axum::{Router, extract::Request, http::StatusCode};
use tower::{Service as _, ServiceExt as _};

use self::{
    redis_server::Server,
    variant::{Library, StoreKind, Variant},
};

/// One thread builds the requests, and other threads free them. The allocator of glibc makes this
/// so slow that the bare handler gains nothing from a second worker, and can lose against a replay.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

const ROUNDS: usize = 61;
/// Requests of one variant in one round.
const REQUESTS: u64 = 1024;
/// Requests are built in chunks of this size, so that they are in the CPU cache.
const CHUNK: u64 = 32;
/// The number of keys for replays. No two requests in flight have the same key.
const KNOWN: u64 = REQUESTS;

/// Which key requests carry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Key {
    Absent,
    Fresh,
    Known,
}

fn main() {
    // `cargo test` and `cargo bench -- --list` run benchmarks too, to see that they start.
    if std::env::args().any(|arg| arg == "--test" || arg == "--list") {
        return;
    }
    let server = Server::start();
    let tokio = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime");
    // The driver is a task, as a connection is.
    let driver = tokio.spawn(async move {
        let variants = variant::all(&server.url()).await;
        for variant in &variants {
            check(variant).await;
        }
        for (name, key) in [
            ("no_key", Key::Absent),
            ("first", Key::Fresh),
            ("replay", Key::Known),
        ] {
            // A request without a key does not use the store, so one kind of store is enough.
            let variants: Vec<_> = variants
                .iter()
                .filter(|variant| key != Key::Absent || variant.store != Some(StoreKind::Redis))
                .collect();
            for in_flight in [1, 32] {
                let times = sample(&variants, key, in_flight).await;
                report(&format!("{name}_c{in_flight}"), &variants, &times);
            }
        }
    });
    tokio.block_on(driver).expect("the driver does not panic");
}

/// Stores the records for the replays, and checks that each library replays them.
async fn check(variant: &Variant) {
    for key in 0..KNOWN {
        for again in [false, true] {
            let request = service::request(Some(known(key)), variant.credentials());
            let response = variant.app.clone().oneshot(request).await;
            let response = response.expect("a router is infallible");
            assert_eq!(response.status(), StatusCode::CREATED, "{}", variant.name);
            if let Some(library) = variant.library {
                let replayed = response.headers().contains_key(library.replay_header());
                assert_eq!(replayed, again, "{}", variant.name);
            }
        }
    }
}

fn report(group: &str, variants: &[&Variant], times: &[Vec<f64>]) {
    let names: Vec<_> = variants.iter().map(|variant| variant.name).collect();
    stats::print_comparison(group, &names, times);
    for (peer, theirs) in variants.iter().zip(times) {
        if matches!(peer.library, None | Some(Library::Ours)) {
            continue;
        }
        let ours = variants
            .iter()
            .position(|ours| ours.library == Some(Library::Ours) && ours.store == peer.store)
            .expect("this library has each kind of store");
        stats::print_ratio(
            &format!("{group}/ours_vs_{}", peer.name),
            &times[ours],
            theirs,
        );
    }
}

/// Returns the seconds per request, for each variant and round.
async fn sample(variants: &[&Variant], key: Key, in_flight: u64) -> Vec<Vec<f64>> {
    let mut times = vec![Vec::new(); variants.len()];
    for round in 0..=ROUNDS {
        for index in stats::shuffled(variants.len(), round) {
            let spent = measure(variants[index], key, in_flight).await;
            // The first round warms up.
            if round > 0 {
                times[index].push(spent.as_secs_f64() / REQUESTS as f64);
            }
        }
    }
    times
}

/// How long the variant takes for the requests of one round.
async fn measure(variant: &Variant, key: Key, in_flight: u64) -> Duration {
    let before = variant.runs.load(Ordering::Relaxed);
    let mut spent = Duration::ZERO;
    for _ in 0..REQUESTS / (CHUNK * in_flight) {
        let mut chunks: Vec<_> = (0..in_flight).map(|_| build(variant, key)).collect();
        let start = Instant::now();
        if let [chunk] = &mut *chunks {
            send(variant.app.clone(), std::mem::take(chunk)).await;
        } else {
            let tasks: Vec<_> = chunks
                .into_iter()
                .map(|chunk| tokio::task::spawn(send(variant.app.clone(), chunk)))
                .collect();
            for task in tasks {
                task.await.expect("the driver does not panic");
            }
        }
        spent += start.elapsed();
    }
    let ran = variant.runs.load(Ordering::Relaxed) - before;
    let replays = key == Key::Known && variant.library.is_some();
    assert_eq!(ran, if replays { 0 } else { REQUESTS }, "{}", variant.name);
    spent
}

async fn send(mut app: Router, requests: Vec<Request>) {
    for request in requests {
        let response = app.call(request).await.expect("a router is infallible");
        assert_eq!(response.status(), StatusCode::CREATED, "{response:?}");
    }
}

fn build(variant: &Variant, key: Key) -> Vec<Request> {
    static SENT: AtomicU64 = AtomicU64::new(0);
    let from = SENT.fetch_add(CHUNK, Ordering::Relaxed);
    (from..from + CHUNK)
        .map(|sent| {
            let key = match key {
                Key::Absent => None,
                Key::Fresh => Some(sent),
                Key::Known => Some(known(sent % KNOWN)),
            };
            service::request(key, variant.credentials())
        })
        .collect()
}

fn known(number: u64) -> u64 {
    (1 << 40) + number
}
