//! The limits of time and of attempts.

use std::time::Duration;

use axum::Router;
use idempotent_runtime::client::ResponseExt;
use idempotent_tests::proxy::Proxy;
use tokio::time::Instant;

use crate::{
    client, millis, quick,
    server::{Act, Server, listen, status, with},
};

#[tokio::test]
async fn the_answer_to_the_last_attempt_is_returned() {
    let server = Server::new([status(500), status(502), status(503), status(201)]).await;
    let response = client(quick().attempts(3))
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
    let client = client(quick().deadline(millis(1000)));
    let response = client.post(server.url()).send().await.unwrap();
    assert_eq!(response.status().as_u16(), 503);
    assert!(response.attempts() > 1 && !response.is_final());
    assert!(start.elapsed() < Duration::from_secs(5));
}

#[tokio::test]
async fn an_attempt_that_the_deadline_stops_does_not_hide_the_response_before_it() {
    let busy = Act::Answer(503, String::new(), "busy".to_owned());
    let server = Server::new([status(500), busy, Act::Silence]).await;
    let client = client(quick().deadline(millis(1000)));
    let response = client.post(server.url()).send().await.unwrap();
    assert_eq!((response.status().as_u16(), response.attempts()), (503, 3));
    assert!(!response.is_final());
    assert_eq!(response.url().as_str(), server.url());
    assert_eq!(response.text().await.unwrap(), "busy");
}

#[tokio::test]
async fn a_body_that_was_not_read_before_the_retry_is_an_error() {
    let long = Act::Answer(503, String::new(), "x".repeat(2 << 20));
    let server = Server::new([long, Act::Silence]).await;
    let client = client(quick().deadline(millis(1000)));
    let response = client.post(server.url()).send().await.unwrap();
    assert_eq!(response.status().as_u16(), 503);
    assert!(response.text().await.is_err());
}

/// A 429 says that nothing has happened, but the stopped attempt may take effect.
#[tokio::test]
async fn a_rejection_does_not_hide_the_timeout_of_a_later_attempt() {
    let server = Server::new([status(429), Act::Silence]).await;
    let client = client(quick().deadline(millis(1000)));
    let error = client.post(server.url()).send().await.unwrap_err();
    assert!(error.is_timeout(), "{error:?}");
}

#[tokio::test]
async fn a_timeout_is_returned_if_the_attempt_before_it_had_no_response() {
    let server = Server::new([status(503), Act::Close, Act::Silence]).await;
    let client = client(quick().deadline(millis(1000)));
    let error = client.post(server.url()).send().await.unwrap_err();
    assert!(error.is_timeout(), "{error:?}");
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

#[tokio::test]
async fn a_setting_out_of_bounds_is_an_error() {
    let server = Server::new([status(201)]).await;
    for (name, retry) in [
        ("attempts", quick().attempts(0)),
        ("timeout", quick().timeout(Duration::ZERO)),
        ("deadline", quick().deadline(Duration::ZERO)),
        ("min", quick().backoff(Duration::ZERO, millis(5))),
        ("max", quick().backoff(millis(5), millis(4))),
        ("max", quick().backoff(millis(5), Duration::MAX)),
    ] {
        let error = client(retry).post(server.url()).send().await.unwrap_err();
        assert!(error.to_string().contains(name), "{error}");
    }
    assert!(server.seen().is_empty());
}
