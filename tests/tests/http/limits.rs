//! The limits for running and waiting requests.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use axum::{Extension, Router, extract::State, http::StatusCode, routing::post};
use idempotent_runtime::{Caller, Settings, Subject, idempotent};
use idempotent_tests::http::{InMemory, Outcome::Fresh, Reply, Runs, hang_up, keyed, send};
use tokio::{
    runtime::Builder,
    task::JoinHandle,
    time::{Instant, sleep},
};

fn millis(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// Sends a request in a task of its own. Returns the response, and the time of its arrival.
fn spawn(app: &Router, key: &str, body: &str) -> JoinHandle<(Reply, Instant)> {
    let (app, request) = (app.clone(), keyed("/", key, body.to_owned()));
    tokio::spawn(async move { (send(&app, request).await, Instant::now()) })
}

/// The body has the time of a run in milliseconds, and the number of runs that fail.
#[idempotent]
async fn work(State(runs): State<Runs>, body: String) -> (StatusCode, String) {
    let mut words = body.split(' ').map(|word| word.parse::<u64>().unwrap());
    let (time, fail) = (words.next().unwrap(), words.next().unwrap_or(0));
    let run = runs.add();
    let failing = run as u64 <= fail;
    // A failing run takes ten times as long.
    sleep(millis(if failing { time * 10 } else { time })).await;
    (
        if failing {
            StatusCode::INTERNAL_SERVER_ERROR
        } else {
            StatusCode::CREATED
        },
        run.to_string(),
    )
}

fn app(settings: Settings) -> (InMemory, Router, Runs) {
    let in_memory = InMemory::with(Caller::shared(), settings);
    let runs = Runs::default();
    let router = in_memory.on(Router::new()
        .route("/", post(work))
        .with_state(runs.clone()));
    (in_memory, router, runs)
}

#[idempotent(wait = "0s")]
async fn impatient(State(runs): State<Runs>) -> String {
    sleep(millis(100)).await;
    runs.add().to_string()
}

#[tokio::test(start_paused = true)]
async fn with_a_waiting_time_of_zero_a_duplicate_is_rejected_at_once() {
    let app = InMemory::shared().on(Router::new()
        .route("/", post(impatient))
        .with_state(Runs::default()));
    let first = spawn(&app, "k", "");
    sleep(millis(1)).await;
    let began = Instant::now();
    let (reply, at) = spawn(&app, "k", "").await.unwrap();
    assert_eq!(
        (reply.status, at - began),
        (StatusCode::CONFLICT, Duration::ZERO)
    );
    first.await.unwrap().0.assert_fresh(200);
    assert!(spawn(&app, "k", "").await.unwrap().0.is_replay());
}

#[tokio::test(start_paused = true)]
async fn the_number_of_waiting_duplicates_is_limited_for_each_key() {
    let (_, app, _) = app(Settings::default());
    let began = Instant::now();
    let first = spawn(&app, "k", "1000");
    let elsewhere = spawn(&app, "other", "1000");
    sleep(millis(1)).await;
    let replies = futures_util::future::join_all((0..1007).map(|_| spawn(&app, "k", "1000"))).await;
    let at_once = replies
        .iter()
        .flatten()
        .filter(|(reply, at)| reply.status == 409 && *at - began < millis(10))
        .count();
    let replayed = replies
        .iter()
        .flatten()
        .filter(|(reply, _)| reply.is_replay())
        .count();
    assert_eq!((at_once, replayed), (7, 1000));
    assert_eq!(
        (
            first.await.unwrap().0.status,
            elsewhere.await.unwrap().0.status
        ),
        (StatusCode::CREATED, StatusCode::CREATED)
    );
    // Other duplicates may wait now.
    assert!(spawn(&app, "k", "1000").await.unwrap().0.is_replay());
}

#[tokio::test(start_paused = true)]
async fn over_max_in_flight_only_new_requests_are_rejected() {
    let (in_memory, app, runs) = app(Settings::default().max_in_flight(2));
    assert_eq!(spawn(&app, "done", "1").await.unwrap().0.status, 201);
    let running = [spawn(&app, "a", "1000"), spawn(&app, "b", "1000")];
    sleep(millis(1)).await;
    let (rejected, _) = spawn(&app, "c", "1").await.unwrap();
    assert_eq!(
        (rejected.status.as_u16(), rejected.problem().as_str()),
        (503, "urn:idempotency:overloaded")
    );
    assert_eq!(rejected.headers["retry-after"], "1");
    assert!(spawn(&app, "done", "1").await.unwrap().0.is_replay());
    let duplicate = spawn(&app, "a", "1000");
    for run in running {
        run.await.unwrap().0.assert_fresh(201);
    }
    assert!(duplicate.await.unwrap().0.is_replay());
    assert_eq!(
        spawn(&app, "c", "1").await.unwrap().0.outcome(),
        Fresh(201),
        "the key of a rejected request is free"
    );
    assert_eq!(
        (
            runs.count(),
            in_memory.runtime.in_flight(),
            in_memory.store.in_progress()
        ),
        (4, 0, 0)
    );
}

static RUNNING: AtomicUsize = AtomicUsize::new(0);
static MAX: AtomicUsize = AtomicUsize::new(0);

#[idempotent]
async fn counted(State(runs): State<Runs>) -> String {
    let now = RUNNING.fetch_add(1, Ordering::SeqCst) + 1;
    MAX.fetch_max(now, Ordering::SeqCst);
    sleep(millis(30)).await;
    RUNNING.fetch_sub(1, Ordering::SeqCst);
    runs.add().to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aborted_requests_never_exceed_max_in_flight() {
    let in_memory = InMemory::with(Caller::shared(), Settings::default().max_in_flight(16));
    let runs = Runs::default();
    let app = Arc::new(
        in_memory.on(Router::new()
            .route("/", post(counted))
            .with_state(runs.clone())),
    );
    let clients: Vec<_> = (0..500)
        .map(|n| {
            let app = Arc::clone(&app);
            tokio::spawn(async move {
                let request = keyed("/", &format!("k{n}"), "");
                let limit = Duration::from_micros(n % 50 * 100);
                drop(tokio::time::timeout(limit, send(&app, request)).await);
            })
        })
        .collect();
    for client in clients {
        client.await.unwrap();
    }
    in_memory
        .runtime
        .drain(Duration::from_secs(10))
        .await
        .unwrap();
    let max = MAX.load(Ordering::SeqCst);
    assert!((1..=16).contains(&max), "{max} at the same time");
    assert_eq!(
        (in_memory.store.in_progress(), in_memory.runtime.in_flight()),
        (0, 0)
    );
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_whose_client_has_left_does_not_run() {
    let (in_memory, app, runs) = app(Settings::default());
    let first = spawn(&app, "k", "100 1");
    sleep(millis(10)).await;
    hang_up(&app, keyed("/", "k", "100 1"), millis(500)).await;
    assert_eq!(first.await.unwrap().0.status, 500);
    sleep(Duration::from_secs(10)).await;
    assert_eq!((runs.count(), in_memory.store.len()), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn one_caller_cannot_use_up_max_in_flight() {
    let in_memory = InMemory::with(Caller::subject(), Settings::default().max_in_flight(8));
    let app = in_memory.on(Router::new()
        .route("/", post(work))
        .with_state(Runs::default()));
    let request = |caller: &str, key: String| {
        let mut request = keyed("/", &key, "1000");
        request.extensions_mut().insert(Subject::new(caller));
        request
    };
    // The second round shows that finished runs have returned their slots.
    for round in 0..2 {
        for (caller, share) in [("first", 4), ("second", 2)] {
            for n in 0..share {
                hang_up(&app, request(caller, format!("{round}-{n}")), millis(1)).await;
            }
            let reply = send(&app, request(caller, "more".to_owned())).await;
            assert_eq!(reply.problem(), "urn:idempotency:overloaded", "{caller}");
        }
        let other = send(&app, request("other", round.to_string())).await;
        other.assert_fresh(201);
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_that_ends_frees_one_slot_of_its_caller() {
    let routes = Router::new()
        .route("/", post(work))
        .with_state(Runs::default());
    let app = InMemory::with(Caller::subject(), Settings::default().max_in_flight(4))
        .on(routes)
        .layer(Extension(Subject::new("ada")));
    let _long = spawn(&app, "a", "1000");
    spawn(&app, "b", "10").await.unwrap().0.assert_fresh(201);
    let second = spawn(&app, "c", "1000");
    spawn(&app, "d", "10").await.unwrap().0.assert_fresh(503);
    second.await.unwrap().0.assert_fresh(201);
}

#[test]
fn a_caller_whose_runs_have_ended_takes_no_memory() {
    let runtime = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    let routes = Router::new()
        .route("/", post(work))
        .with_state(Runs::default());
    let app = InMemory::with(Caller::subject(), Settings::default()).on(routes);
    let fail_as = |caller: u32| {
        let mut request = keyed("/", "k", "0 9999");
        request.extensions_mut().insert(Subject::new(caller));
        runtime.block_on(send(&app, request)).assert_fresh(500);
    };
    // The first requests allocate the maps of the runtime and the store.
    (0..1000).for_each(fail_as);
    let memory = allocation_counter::measure(|| (1000..2000).for_each(fail_as));
    assert!(memory.bytes_current < 10_000, "{memory:?}");
}
