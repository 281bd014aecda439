//! How the server of `serve_router` ends. `examples::signal` has the tests with real signals.

use std::{convert::Infallible, time::Duration};

use axum::{Router, body::Body, routing::get};
use futures_util::{FutureExt as _, StreamExt as _, stream};
use idempotent_runtime::ErrorKind;
use idempotent_tests::{
    http::{InMemory, Outcome::Fresh, until},
    log::Log,
};
use tokio::{
    io::AsyncWriteExt as _,
    net::{TcpListener, TcpStream},
    sync::oneshot,
    time::{Instant, advance, pause, resume, sleep},
};

use crate::served::{Account, Served, disconnect};

const SECOND: Duration = Duration::from_secs(1);

/// Leaves a handler running without its client.
async fn abandon_request(server: &Served, account: &Account) {
    let client = server.open("idempotency-key: k\r\n").await;
    until(|| account.checked.count() == 1).await;
    disconnect(client).await;
}

#[tokio::test]
async fn the_shutdown_waits_for_a_handler_and_its_middleware_after_a_disconnect() {
    let (account, memory) = (Account::new(), InMemory::shared());
    let server = Served::start(&memory.runtime, account.app()).await;
    abandon_request(&server, &account).await;

    pause();
    server.signal.notify_one();
    sleep(20 * SECOND).await;
    assert!(!server.result.is_finished());
    account.gate.close();
    server.result.await.unwrap().unwrap();
    assert_eq!(*account.seen.lock(), [201]);
    assert_eq!(memory.store.len(), 1);
}

#[tokio::test]
async fn the_limit_is_25_seconds_by_default_and_includes_the_delay() {
    for (limit, delay, expected) in [(None, 0, 25), (None, 5, 25), (Some(9), 2, 9)] {
        let (account, runtime) = (Account::new(), InMemory::shared().runtime);
        let server = Served::start_with(&runtime, account.app(), |mut server| {
            if let Some(limit) = limit {
                server = server.shutdown_limit(limit * SECOND);
            }
            server.shutdown_delay(delay * SECOND)
        })
        .await;
        abandon_request(&server, &account).await;

        pause();
        let began = Instant::now();
        server.signal.notify_one();
        let error = server.result.await.unwrap().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::StillRunning);
        assert_eq!(began.elapsed().as_secs(), expected);
        resume();
    }
}

#[tokio::test]
async fn new_connections_and_keys_are_served_until_the_delay_has_ended() {
    let (account, runtime) = (Account::new(), InMemory::shared().runtime);
    account.gate.close();
    let delay = 3600 * SECOND;
    let server = Served::start_with(&runtime, account.app(), |server| {
        server.shutdown_delay(delay).shutdown_limit(2 * delay)
    })
    .await;

    pause();
    server.signal.notify_one();
    sleep(delay / 2).await;
    resume();
    assert_eq!(server.send("/", "k").await, Fresh(201));

    pause();
    advance(delay / 2).await;
    resume();
    server.result.await.unwrap().unwrap();
    TcpStream::connect(server.address).await.unwrap_err();
}

#[tokio::test]
async fn the_runtime_reports_its_shutdown_during_the_delay() {
    let (account, runtime) = (Account::new(), InMemory::shared().runtime);
    account.gate.close();
    let delay = 3600 * SECOND;
    let server = Served::start_with(&runtime, account.app(), |server| {
        server.shutdown_delay(delay).shutdown_limit(2 * delay)
    })
    .await;
    assert_eq!(server.send("/", "before").await, Fresh(201));
    assert!(!runtime.is_shutting_down());

    pause();
    server.signal.notify_one();
    sleep(Duration::from_millis(1)).await;
    resume();
    assert!(runtime.is_shutting_down());
    // Only the handler knows that the first request has spent the balance.
    assert_eq!(server.send("/", "after").await, Fresh(402));
}

#[tokio::test(start_paused = true)]
async fn the_runtime_reports_the_shutdown_of_another_server() {
    let runtime = InMemory::shared().runtime;
    let server = async {
        sleep(SECOND).await;
        assert!(!runtime.is_shutting_down());
        sleep(2 * SECOND).await;
        assert!(runtime.is_shutting_down());
        Ok::<_, Infallible>(())
    };
    let signal = sleep(2 * SECOND);
    runtime.serve(server, signal, 25 * SECOND).await.unwrap();
    assert!(runtime.is_shutting_down());
}

#[tokio::test]
async fn a_delay_that_takes_the_whole_limit_is_an_error() {
    let runtime = InMemory::shared().runtime;
    let server = Served::start_with(&runtime, Router::new(), |server| {
        server.shutdown_delay(25 * SECOND)
    });
    let server = server.await;
    server.signal.notify_one();
    pause();
    let error = server.result.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Configuration);
    assert!(error.to_string().contains("raise the limit"), "{error}");
}

#[tokio::test]
async fn an_endless_stream_can_end_at_the_same_signal() {
    let (log, _guard) = Log::begin();
    let (stop, signal) = oneshot::channel::<()>();
    let signal = signal.map(drop).shared();
    let stream_end = signal.clone();
    let events = async move || {
        let events = stream::pending::<Result<String, Infallible>>();
        Body::from_stream(events.take_until(stream_end))
    };
    let app = Router::new().route("/", get(events));
    let runtime = InMemory::shared().runtime;
    let server = Served::start_with(&runtime, app, |it| it.with_graceful_shutdown(signal)).await;
    let _stream = reqwest::get(format!("http://{}/", server.address)).await;

    stop.send(()).unwrap();
    server.result.await.unwrap().unwrap();
    assert_eq!(log.with("will be cut off"), [""; 0]);
}

#[tokio::test]
async fn a_second_runtime_is_drained_if_its_serve_wraps_the_server() {
    let (account, outer, inner) = (Account::new(), InMemory::shared(), InMemory::shared());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await;
    let (stop, signal) = oneshot::channel::<()>();
    let signal = signal.map(drop).shared();
    let server = outer
        .runtime
        .serve_router(listener, inner.on(account.app()));
    let server = server.with_graceful_shutdown(signal.clone());
    let runtime = inner.runtime.clone();
    let both = tokio::spawn(async move { runtime.serve(server, signal, 25 * SECOND).await });

    let request = b"POST / HTTP/1.1\r\nidempotency-key: k\r\n\r\n";
    client.as_mut().unwrap().write_all(request).await.unwrap();
    until(|| account.checked.count() == 1).await;
    disconnect(client.unwrap()).await;

    pause();
    stop.send(()).unwrap();
    sleep(20 * SECOND).await;
    assert!(!both.is_finished());
    account.gate.close();
    both.await.unwrap().unwrap();
    assert_eq!(inner.store.len(), 1);
}

#[tokio::test]
async fn a_second_runtime_with_the_same_limit_keeps_the_error_of_the_server() {
    let (account, first, second) = (Account::new(), InMemory::shared(), InMemory::shared());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await;
    let (stop, signal) = oneshot::channel::<()>();
    let signal = signal.map(drop).shared();
    let server = first.runtime.serve_router(listener, account.app());
    let limit = SECOND / 5;
    let server = server.with_graceful_shutdown(signal.clone());
    let server = server.shutdown_limit(limit);
    let both = tokio::spawn(async move { second.runtime.serve(server, signal, limit).await });
    let request = b"POST / HTTP/1.1\r\nidempotency-key: k\r\n\r\n";
    client.as_mut().unwrap().write_all(request).await.unwrap();
    until(|| account.checked.count() == 1).await;

    stop.send(()).unwrap();
    let error = both.await.unwrap().unwrap_err();
    assert!(
        format!("{error:#}").contains("running handlers"),
        "{error:#}"
    );
}
