//! `serve` waits for each handler that has begun, and lets no further one begin.

use std::{future::pending, io, thread, time::Duration};

use axum::{Extension, Router, body::Body, extract::Request, routing::post};
use idempotent_runtime::{
    ErrorKind, IdempotencyLayer, IdempotencyRuntime, idempotent,
    testing::{Fault, Operation},
};
use idempotent_tests::{
    http::{hang_up, keyed, send, until},
    log::Log,
    service::{Run, Service},
    shutdown::{LIMIT, Shutdown, assert_rejected},
};
use tokio::time::{Instant, sleep};

use super::millis;

const SECOND: Duration = Duration::from_secs(1);

async fn server_with_stream() -> io::Result<()> {
    pending().await
}

async fn server_until(end: Duration) -> io::Result<()> {
    sleep(end).await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_late_request_is_rejected_and_runs_on_another_replica() {
    let service = Service::default();
    let (stopping, other) = (service.replica(), service.replica());
    let (log, _guard) = Log::begin();
    let shutdown = Shutdown::begin(&stopping.runtime).await;
    assert_rejected(&stopping.send("/", "x").await);
    assert_eq!(service.runs.count(), 0);

    let began = Instant::now();
    other.send("/", "x").await.assert_fresh(201);
    assert!(began.elapsed() < millis(10), "the key was not free");
    stopping.send("/", "x").await.assert_replayed(201);
    let without_key = Request::post("/").body(Body::empty()).unwrap();
    send(&stopping.app, without_key).await.assert_fresh(201);
    shutdown.end_server().await.unwrap();
    assert_eq!([log.with("WARN"), log.with("ERROR")].concat(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn the_layer_finishes_a_running_request_and_rejects_a_late_one() {
    let runtime = Service::default().replica().runtime;
    let app = Router::new()
        .route("/", post(|| sleep(SECOND * 20)))
        .layer(IdempotencyLayer::new(runtime.clone()));
    hang_up(&app, keyed("/", "running", ""), SECOND).await;
    let shutdown = Shutdown::begin(&runtime).await;
    assert_rejected(&send(&app, keyed("/", "late", "")).await);
    shutdown.end_server().await.unwrap();
    let retry = send(&app, keyed("/", "running", "")).await;
    retry.assert_replayed(200);
}

/// Each claim takes 50 ms, so some are on their way when the first second ends.
#[tokio::test(start_paused = true)]
async fn each_request_is_either_waited_for_or_rejected() {
    for (sent_at, is_admitted) in [(0, true), (940, true), (960, false), (1010, false)] {
        let service = Service::default();
        let replica = service.replica().next_run(Run::new().delay_ms(20_000));
        let slow_claim = Fault::DelayReply(millis(50));
        replica.link.next(Operation::Claim, slow_claim);
        let serve = async {
            let server = server_until(SECOND * 2);
            replica
                .runtime
                .serve(server, async {}, LIMIT)
                .await
                .unwrap();
            service.effects.count()
        };
        let request = async {
            sleep(millis(sent_at)).await;
            replica.send("/", "x").await.status.as_u16()
        };
        let expected = if is_admitted { (1, 201) } else { (0, 503) };
        assert_eq!(tokio::join!(serve, request), expected, "{sent_at}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_running_handler_may_still_call_once() {
    #[idempotent]
    async fn report(Extension(runtime): Extension<IdempotencyRuntime>) -> String {
        sleep(SECOND * 5).await;
        let build = async || io::Result::Ok("report".to_owned());
        runtime.once("report", LIMIT, build).await.unwrap()
    }
    let runtime = Service::default().replica().runtime;
    let app = Router::new().route("/", post(report));
    let app = app.layer(Extension(runtime.clone()));
    let request = send(&app, keyed("/", "k", ""));
    let (reply, shutdown) = tokio::join!(request, Shutdown::begin(&runtime));
    assert_eq!(reply.text(), "report");
    shutdown.end_server().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_shutdown_ends_as_soon_as_the_server_and_the_work_have_ended() {
    // The signal comes after 100 s, which is longer than the limit.
    for (server, work, end) in [(100, 0, 100), (110, 105, 110), (100, 120, 120)] {
        let run = Run::new().delay_ms(work * 1000);
        let replica = Service::default().replica().next_run(run);
        let _client = replica.spawn("/", "x");
        let began = Instant::now();
        let (server, signal) = (server_until(SECOND * server), sleep(SECOND * 100));
        replica.runtime.serve(server, signal, LIMIT).await.unwrap();
        assert_eq!(began.elapsed().as_secs(), end);
    }
}

#[tokio::test(start_paused = true)]
async fn an_open_stream_is_only_a_warning() {
    for limit in [LIMIT, Duration::ZERO] {
        let replica = Service::default().replica();
        let (log, _guard) = Log::begin();
        let began = Instant::now();
        let result = replica.runtime.serve(server_with_stream(), async {}, limit);
        result.await.unwrap();
        assert_eq!(began.elapsed(), limit);
        assert_eq!(log.with("WARN the server has not ended").len(), 1);
        assert_rejected(&replica.send("/", "x").await);
    }
}

#[tokio::test(start_paused = true)]
async fn unfinished_work_is_an_error_at_the_limit() {
    let replica = Service::default().replica();
    let replica = replica.next_run(Run::new().waits_at_gate());
    hang_up(&replica.app, keyed("/", "k", "x"), SECOND).await;
    let began = Instant::now();
    let server = server_until(SECOND * 10);
    let result = replica.runtime.serve(server, async {}, LIMIT).await;
    assert_eq!(result.unwrap_err().kind(), ErrorKind::StillRunning);
    assert_eq!(began.elapsed(), LIMIT);
}

#[tokio::test(start_paused = true)]
async fn the_error_of_a_server_is_returned_after_the_drain() {
    for (work_ms, effects, logged) in [(10_000, 1, 0), (28_000, 0, 1)] {
        let service = Service::default();
        let replica = service.replica().next_run(Run::new().delay_ms(work_ms));
        hang_up(&replica.app, keyed("/", "k", "x"), SECOND).await;
        let (log, _guard) = Log::begin();
        let server = async { Err::<(), _>(io::Error::other("no socket")) };
        let result = replica.runtime.serve(server, pending::<()>(), LIMIT).await;
        let error = result.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Server);
        assert_eq!(format!("{error:#}"), "the server has failed: no socket");
        assert_eq!(service.effects.count(), effects);
        assert_eq!(log.with("left work unfinished").len(), logged);
    }
}

/// Only on the real clock do the two deadlines differ.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_work_of_either_runtime_is_an_error() {
    let service = Service::default().with_long_lease();
    let idle = service.replica();
    let busy = service.replica().next_run(Run::new().waits_at_gate());
    let _client = busy.spawn("/", "x");
    until(|| service.runs.count() == 1).await;
    for (outer, inner) in [(&idle, &busy), (&busy, &idle)].repeat(8) {
        let limit = millis(10);
        // As if the thread were preempted before the inner runtime reads the clock.
        let signal = async { thread::sleep(millis(5)) };
        let server = inner.runtime.serve(server_with_stream(), signal, limit);
        let result = outer.runtime.serve(server, async {}, limit).await;
        assert_eq!(result.unwrap_err().kind(), ErrorKind::StillRunning);
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_alone_rejects_no_request() {
    let replica = Service::default().replica();
    replica.runtime.drain(LIMIT).await.unwrap();
    sleep(LIMIT).await;
    replica.send("/", "x").await.assert_fresh(201);
}
