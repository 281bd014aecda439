//! Clients leave, handlers fail and panic, and more requests arrive than may run: all at the same
//! time.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use axum::{Extension, Router, extract::State, http::StatusCode, routing::post};
use futures_util::FutureExt;
use idempotent_runtime::{
    Caller, IdempotencyRuntime, MemoryStore, Settings, idempotent, testing::FaultyStore,
};
use idempotent_tests::http::{keyed, send, until};

/// For each key, how many handlers are running, and whether one has succeeded.
type Watch = Arc<Mutex<HashMap<String, (usize, bool)>>>;

static VIOLATIONS: AtomicUsize = AtomicUsize::new(0);

struct Running(Watch, String);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.lock().unwrap().get_mut(&self.1).unwrap().0 -= 1;
    }
}

#[idempotent]
async fn work(State(watch): State<Watch>, key: String) -> StatusCode {
    {
        let mut watch = watch.lock().unwrap();
        let (running, succeeded) = watch.entry(key.clone()).or_default();
        if *running > 0 || *succeeded {
            VIOLATIONS.fetch_add(1, Ordering::SeqCst);
        }
        *running += 1;
    }
    let running = Running(Arc::clone(&watch), key.clone());
    tokio::time::sleep(Duration::from_micros(random_below(2000))).await;
    match random_below(5) {
        0 => panic!("the test wants it"),
        1 => StatusCode::BAD_GATEWAY,
        2 => {
            watch.lock().unwrap().get_mut(&key).unwrap().1 = true;
            drop(running);
            StatusCode::CREATED
        }
        _ => StatusCode::CONFLICT,
    }
}

fn random_below(below: u64) -> u64 {
    use std::hash::{BuildHasher, Hasher, RandomState};
    RandomState::new().build_hasher().finish() % below
}

async fn storm(awaits: bool) {
    let store = FaultyStore::new(MemoryStore::new());
    let store = if awaits { store.yielding() } else { store };
    let runtime = IdempotencyRuntime::builder(Caller::shared())
        .settings(
            Settings::default()
                .max_in_flight(8)
                .store_timeout(Duration::from_secs(5))
                .wait(Duration::from_millis(20)),
        )
        .store(store.clone())
        .build()
        .unwrap();
    let app = Router::new()
        .route("/", post(work))
        .with_state(Watch::default())
        .layer(Extension(runtime.clone()));
    let mut clients = tokio::task::JoinSet::new();
    for _ in 0..24 {
        let app = app.clone();
        drop(clients.spawn(async move {
            for n in 0..150 {
                let key = format!("k{}", n / 10);
                let limit = Duration::from_micros(random_below(3000));
                let sent = send(&app, keyed("/", &key, key.clone()));
                let sent = std::panic::AssertUnwindSafe(sent).catch_unwind();
                drop(tokio::time::timeout(limit, sent).await);
            }
        }));
    }
    while clients.join_next().await.is_some() {}
    assert_eq!(VIOLATIONS.load(Ordering::SeqCst), 0, "{awaits}");
    runtime.drain(Duration::from_secs(5)).await.unwrap();
    until(|| store.store().in_progress() == 0 && runtime.in_flight() == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_key_has_one_run_at_a_time_and_none_after_a_success() {
    for awaits in [false, true] {
        storm(awaits).await;
    }
}
