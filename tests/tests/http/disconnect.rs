//! A handler finishes its work although its client leaves, or something else drops the request.

use std::{
    pin::Pin,
    task::{Context, Poll, Waker},
    time::Duration,
};

use axum::{Router, extract::State, http::StatusCode, routing::post};
use idempotent_runtime::idempotent;
use idempotent_tests::http::{InMemory, Runs, hang_up, keyed, send, until};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    runtime::{Builder, Runtime},
};
use tower::ServiceExt;
use tower_http::timeout::TimeoutLayer;

/// How many runs have begun, and how many have ended.
#[derive(Clone, Default)]
struct Counts {
    began: Runs,
    ended: Runs,
}

/// Sleeps in two parts. The body has the time in milliseconds. With "panic" the first run panics in
/// between.
#[idempotent]
async fn nap(State(counts): State<Counts>, body: String) -> (StatusCode, String) {
    let run = counts.began.add();
    let millis: u64 = body.trim_end_matches(" panic").parse().unwrap();
    tokio::time::sleep(Duration::from_millis(millis / 2)).await;
    assert!(!body.ends_with("panic") || run > 1, "the test wants it");
    tokio::time::sleep(Duration::from_millis(millis / 2)).await;
    let _ = counts.ended.add();
    (StatusCode::CREATED, run.to_string())
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Totals {
    begun: usize,
    ended: usize,
    claims: usize,
    records: usize,
    in_flight: usize,
}

impl Totals {
    fn running(runs: usize) -> Self {
        Self {
            begun: runs,
            claims: runs,
            in_flight: runs,
            ..Self::default()
        }
    }

    fn recorded(runs: usize) -> Self {
        Self {
            begun: runs,
            ended: runs,
            records: runs,
            ..Self::default()
        }
    }

    /// The runs have begun but not ended, and their keys are free.
    fn aborted(runs: usize) -> Self {
        Self {
            begun: runs,
            ..Self::default()
        }
    }
}

struct Fixture {
    in_memory: InMemory,
    app: Router,
    counts: Counts,
}

impl Fixture {
    fn new() -> Self {
        let in_memory = InMemory::shared();
        let counts = Counts::default();
        let app = in_memory.on(Router::new()
            .route("/", post(nap))
            .with_state(counts.clone()));
        Self {
            in_memory,
            app,
            counts,
        }
    }

    fn totals(&self) -> Totals {
        let in_progress = self.in_memory.store.in_progress();
        let records = self.in_memory.store.len().saturating_sub(in_progress);
        Totals {
            begun: self.counts.began.count(),
            ended: self.counts.ended.count(),
            claims: in_progress,
            records,
            in_flight: self.in_memory.runtime.in_flight(),
        }
    }
}

/// Runs a test on both kinds of runtime, in real time.
fn on_each_runtime(test: impl Fn(&Runtime)) {
    test(&Builder::new_current_thread().enable_all().build().unwrap());
    test(
        &Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap(),
    );
}

#[test]
fn a_handler_finishes_after_a_timeout() {
    on_each_runtime(|runtime| {
        runtime.block_on(async {
            let it = Fixture::new();
            let limit = TimeoutLayer::with_status_code(
                StatusCode::REQUEST_TIMEOUT,
                Duration::from_millis(10),
            );
            let app = it.app.clone().layer(limit);
            assert_eq!(send(&app, keyed("/", "a", "60")).await.status, 408);
            tokio::select! {
                biased;
                _ = it.app.clone().oneshot(keyed("/", "b", "60")) => panic!("the response came too early"),
                () = tokio::time::sleep(Duration::from_millis(10)) => {}
            }
            until(|| it.totals() == Totals::recorded(2)).await;
            send(&app, keyed("/", "a", "60")).await.assert_replayed(201);
        });
    });
}

#[test]
fn a_panic_without_a_client_frees_the_key() {
    on_each_runtime(|runtime| {
        runtime.block_on(async {
            let it = Fixture::new();
            hang_up(
                &it.app,
                keyed("/", "k", "400 panic"),
                Duration::from_millis(5),
            )
            .await;
            until(|| it.totals() == Totals::aborted(1)).await;
            send(&it.app, keyed("/", "k", "400 panic"))
                .await
                .assert_fresh(201);
        });
    });
}

#[test]
fn a_handler_is_not_polled_after_its_panic() {
    on_each_runtime(|runtime| {
        runtime.block_on(async {
            let it = Fixture::new();
            let mut run = Box::pin(it.app.clone().oneshot(keyed("/", "k", "20 panic")));
            let mut cx = Context::from_waker(Waker::noop());
            assert!(run.as_mut().poll(&mut cx).is_pending());
            tokio::time::sleep(Duration::from_millis(30)).await;
            let poll = std::panic::AssertUnwindSafe(|| run.as_mut().poll(&mut cx).is_ready());
            assert!(std::panic::catch_unwind(poll).is_err());
            assert_eq!(it.totals(), Totals::aborted(1));
            drop(run);
            assert_eq!(it.totals(), Totals::aborted(1));
        });
    });
}

#[test]
fn a_handler_finishes_after_a_panic_in_its_task() {
    on_each_runtime(|runtime| {
        runtime.block_on(async {
            let it = Fixture::new();
            let app = it.app.clone();
            let task = tokio::spawn(async move {
                let mut run = Box::pin(app.oneshot(keyed("/", "k", "40")));
                std::future::poll_fn(|cx| Poll::Ready(run.as_mut().poll(cx).is_pending())).await;
                panic!("the test wants it");
            });
            assert!(task.await.is_err());
            until(|| it.totals() == Totals::recorded(1)).await;
        });
    });
}

#[test]
fn the_shutdown_of_the_runtime_frees_the_keys() {
    for how in 0..3 {
        let it = Fixture::new();
        let runtime = Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            for n in 0..8 {
                hang_up(
                    &it.app,
                    keyed("/", &format!("k{n}"), "600000"),
                    Duration::from_millis(5),
                )
                .await;
                drop(tokio::spawn(it.app.clone().oneshot(keyed(
                    "/",
                    &format!("l{n}"),
                    "600000",
                ))));
            }
            until(|| it.totals() == Totals::running(16)).await;
        });
        match how {
            0 => drop(runtime),
            1 => runtime.shutdown_timeout(Duration::from_millis(500)),
            _ => runtime.shutdown_background(),
        }
        let other = Builder::new_current_thread().enable_all().build().unwrap();
        other.block_on(until(|| it.totals() == Totals::aborted(16)));
    }
}

#[test]
fn a_handler_that_was_dropped_outside_of_a_runtime_finishes_on_its_last_one() {
    on_each_runtime(|runtime| {
        let it = Fixture::new();
        let mut run = Box::pin(it.app.clone().oneshot(keyed("/", "k", "40")));
        runtime.block_on(std::future::poll_fn(|cx| {
            assert!(run.as_mut().poll(cx).is_pending());
            Poll::Ready(())
        }));
        std::thread::spawn(move || drop(run)).join().unwrap();
        runtime.block_on(until(|| it.totals() == Totals::recorded(1)));
    });
    // No runtime is left to finish the handler, so its key is free.
    let it = Fixture::new();
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let mut run = Box::pin(it.app.clone().oneshot(keyed("/", "k", "40")));
    runtime.block_on(std::future::poll_fn(|cx| {
        assert!(run.as_mut().poll(cx).is_pending());
        Poll::Ready(())
    }));
    drop(runtime);
    drop(run);
    assert_eq!(it.totals(), Totals::aborted(1));
}

#[test]
fn a_request_that_was_never_polled_claims_no_key() {
    on_each_runtime(|runtime| {
        runtime.block_on(async {
            let it = Fixture::new();
            drop(it.app.clone().oneshot(keyed("/", "k", "40")));
            assert_eq!(it.totals(), Totals::default());
        });
    });
}

#[test]
fn a_handler_finishes_when_its_connection_is_closed() {
    on_each_runtime(|runtime| {
        runtime.block_on(async {
            let it = Fixture::new();
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let app = it.app.clone();
            drop(tokio::spawn(async move { axum::serve(listener, app).await }));
            let mut client = TcpStream::connect(address).await.unwrap();
            client
                .write_all(b"POST / HTTP/1.1\r\nhost: a\r\nidempotency-key: k\r\ncontent-type: text/plain\r\ncontent-length: 3\r\n\r\n200")
                .await
                .unwrap();
            until(|| it.totals().begun == 1).await;
            drop(client);
            let mut again = TcpStream::connect(address).await.unwrap();
            again
                .write_all(b"POST / HTTP/1.1\r\nhost: a\r\nidempotency-key: k\r\ncontent-type: text/plain\r\ncontent-length: 3\r\nconnection: close\r\n\r\n200")
                .await
                .unwrap();
            let mut reply = String::new();
            again.read_to_string(&mut reply).await.unwrap();
            assert!(reply.starts_with("HTTP/1.1 201") && reply.contains("x-idempotent-replay: true"), "{reply}");
            until(|| it.totals() == Totals::recorded(1)).await;
        });
    });
}

/// Sends its waker to another thread, and is ready at the second poll.
struct Handover(std::sync::mpsc::Sender<Waker>, bool);

impl Future for Handover {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.1 {
            return Poll::Ready(());
        }
        self.1 = true;
        drop(self.0.send(cx.waker().clone()));
        Poll::Pending
    }
}

#[idempotent]
async fn handed_over(
    State((counts, wakers)): State<(Counts, std::sync::mpsc::Sender<Waker>)>,
) -> String {
    let _ = counts.began.add();
    Handover(wakers, false).await;
    counts.ended.add().to_string()
}

#[test]
fn no_wake_up_is_lost_when_a_handler_moves_to_another_task() {
    on_each_runtime(|runtime| {
        let (sender, wakers) = std::sync::mpsc::channel();
        let counts = Counts::default();
        let in_memory = InMemory::shared();
        let app = in_memory.on(Router::new()
            .route("/", post(handed_over))
            .with_state((counts.clone(), sender)));
        runtime.block_on(async {
            for n in 0..500 {
                let mut run = Box::pin(app.clone().oneshot(keyed("/", &format!("k{n}"), "")));
                std::future::poll_fn(|cx| {
                    assert!(run.as_mut().poll(cx).is_pending());
                    Poll::Ready(())
                })
                .await;
                let waker = wakers.recv().unwrap();
                let wake = std::thread::spawn(move || waker.wake());
                drop(run);
                wake.join().unwrap();
            }
            until(|| counts.ended.count() == 500 && in_memory.runtime.in_flight() == 0).await;
        });
    });
}

tokio::task_local! {
    static TENANT: u32;
}

#[idempotent]
async fn local(State(counts): State<Counts>) -> String {
    let _ = counts.began.add();
    TENANT.with(ToString::to_string)
}

#[test]
fn a_handler_can_read_the_task_locals_of_its_request() {
    on_each_runtime(|runtime| {
        runtime.block_on(async {
            let counts = Counts::default();
            let app =
                InMemory::shared().on(Router::new().route("/", post(local)).with_state(counts));
            let reply = TENANT.scope(7, send(&app, keyed("/", "k", ""))).await;
            assert_eq!(reply.text(), "7");
        });
    });
}
