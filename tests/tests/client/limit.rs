//! The limits of time and of attempts.

use std::time::Duration;

use axum::{Router, http::StatusCode, routing::post};
use idempotent_runtime::client::ResponseExt;
use idempotent_tests::proxy::Proxy;
use tokio::time::Instant;

use crate::{
    client, millis, quick,
    server::{Act, Server, listen, run, status, with},
};

#[tokio::test]
async fn the_answer_to_the_last_attempt_is_returned() {
    let server = Server::new([status(500), status(502), status(503), status(201)]).await;
    let response = client(quick().attempts(3).unwrap())
        .post(server.url())
        .send()
        .await
        .unwrap();
    assert_eq!((response.status().as_u16(), response.attempts()), (503, 3));
    assert!(!response.is_final(), "another call may succeed");
    assert_eq!(server.seen().len(), 3);
}

#[tokio::test]
async fn the_deadline_is_for_all_attempts_together() {
    let server = Server::new([status(503)]).await;
    let start = Instant::now();
    let patient = client(quick().deadline(millis(300)));
    match patient.post(server.url()).send().await {
        Ok(response) => assert!(!response.is_final()),
        // The last attempt had too little time.
        Err(error) => assert!(error.is_timeout(), "{error:?}"),
    }
    assert!(start.elapsed() < Duration::from_secs(2));
    let attempts = server.seen().len();
    assert!(attempts > 3, "{attempts} attempts");

    server.follow([status(503), Act::Silence]);
    let error = patient.post(server.url()).send().await.unwrap_err();
    assert!(error.is_timeout(), "{error:?}");
    assert!(start.elapsed() < Duration::from_secs(4));
}

/// If the client stopped waiting for the next attempt, its error would hide the answer that is
/// there.
#[tokio::test]
async fn the_last_answer_is_returned_if_another_attempt_has_no_time() {
    let busy = || async {
        tokio::time::sleep(millis(300)).await;
        StatusCode::SERVICE_UNAVAILABLE
    };
    let url = run(Router::new().route("/", post(busy))).await;
    let client = client(quick().deadline(millis(1150)));
    let response = client.post(url).send().await.unwrap();
    assert_eq!(response.status().as_u16(), 503);
    assert!(response.attempts() > 1 && !response.is_final());
}

#[tokio::test]
async fn no_pause_ends_after_the_deadline() {
    let server = Server::new([with(429, "retry-after: 30")]).await;
    let retry = quick().max_retry_after(Duration::from_mins(1));
    let start = Instant::now();
    let response = client(retry).post(server.url()).send().await.unwrap();
    assert!(start.elapsed() < Duration::from_secs(5));
    assert_eq!((response.status().as_u16(), response.attempts()), (429, 1));
    assert_eq!(response.headers()["retry-after"], "30");
}

#[tokio::test]
async fn the_timeout_of_a_request_replaces_the_one_of_the_client() {
    let server = Server::new([Act::Silence, status(201)]).await;
    let request = client(quick()).post(server.url()).timeout(millis(100));
    let start = Instant::now();
    assert_eq!(request.send().await.unwrap().attempts(), 2);
    assert!(
        start.elapsed() < Duration::from_secs(5),
        "the default is 30 s"
    );
}

#[tokio::test]
async fn extreme_settings_do_no_harm() {
    let server = Server::new([status(503), status(201)]).await;
    let retry = quick().deadline(Duration::MAX).timeout(Duration::MAX);
    let response = client(retry).post(server.url()).send().await.unwrap();
    assert_eq!(response.attempts(), 2);
}

#[tokio::test]
async fn a_server_that_cannot_be_reached_is_retried() {
    let app = Router::new().fallback(async || "here");
    let proxy = Proxy::to(listen(app).await);
    proxy.cut();
    let url = format!("http://{}/", proxy.address());
    let client = client(quick());
    let back = async {
        tokio::time::sleep(millis(200)).await;
        proxy.pass();
    };
    let (response, ()) = tokio::join!(client.post(url).send(), back);
    assert!(response.unwrap().attempts() > 1);
    assert_eq!(proxy.connections(), 1, "the others were rejected");
}

#[test]
fn a_setting_out_of_bounds_is_an_error() {
    for (name, result) in [
        ("attempts", quick().attempts(0)),
        ("min", quick().backoff(Duration::ZERO, millis(5))),
        ("max", quick().backoff(millis(5), millis(4))),
        ("max", quick().backoff(millis(5), Duration::MAX)),
    ] {
        assert!(result.unwrap_err().to_string().contains(name));
    }
}
