//! The bodies of requests and answers.

use std::{convert::Infallible, future::ready};

use axum::{Router, http::StatusCode, routing::post};
use futures_util::{
    FutureExt, StreamExt,
    stream::{once, pending},
};
use idempotent_runtime::{Error, ErrorKind, client::ResponseExt};
use idempotent_tests::http::{Runs, chunked};
use reqwest::Body;
use reqwest_middleware::Error as ClientError;
use tokio::time::sleep;

use crate::{
    client, millis, quick,
    server::{Act, Server, problem, run, status},
};

#[tokio::test]
async fn each_attempt_has_the_whole_body() {
    let server = Server::new([status(201)]).await;
    let client = client(quick());
    let items: Vec<u32> = (100_000..250_000).collect();
    let large = serde_json::to_vec(&items).unwrap();
    assert!(large.len() > 1 << 20);
    for body in [large, Vec::new()] {
        server.follow([status(500), status(201)]);
        let request = client
            .post(server.url())
            .header("content-type", "application/json");
        let response = request.body(body.clone()).send().await.unwrap();
        assert_eq!((response.status().as_u16(), response.attempts()), (201, 2));
        for attempt in server.seen() {
            assert!(attempt.body == body, "{} bytes", attempt.body.len());
            // Without a body the client sends no length.
            let length = attempt.header("content-length").unwrap_or("0");
            assert_eq!(length, body.len().to_string());
            assert_eq!(attempt.header("content-type"), Some("application/json"));
        }
    }
}

#[tokio::test]
async fn a_stream_is_rejected_before_anything_is_sent() {
    let server = Server::new([status(201)]).await;
    let stream = Body::wrap(http_body_util::Full::new(bytes::Bytes::from("tea")));
    let error = client(quick())
        .post(server.url())
        .body(stream)
        .send()
        .await
        .unwrap_err();
    assert!(error.to_string().contains("buffer it"), "{error}");
    let ClientError::Middleware(error) = error else {
        panic!("{error:?}")
    };
    let kind = error.downcast_ref::<Error>().map(Error::kind);
    assert_eq!(kind, Some(ErrorKind::Request));
    assert_eq!(server.seen().len(), 0);
}

#[tokio::test]
async fn an_answer_that_breaks_off_is_retried() {
    let whole = || (String::new(), "order 1".to_owned());
    let (cut, answer) = (whole(), whole());
    let server = Server::new([
        Act::Cut(201, cut.0, cut.1),
        Act::Answer(201, answer.0, answer.1),
    ])
    .await;
    let response = client(quick()).post(server.url()).send().await.unwrap();
    assert_eq!(response.attempts(), 2);
    assert_eq!(response.url().as_str(), server.url());
    assert!(response.remote_addr().is_some());
    assert_eq!(response.text().await.unwrap(), "order 1");
}

/// The length is also unknown if the client decompresses the answer.
#[tokio::test]
async fn an_answer_without_a_length_that_breaks_off_is_retried() {
    let runs = Runs::default();
    let handler = move || {
        let rest = match runs.add() {
            1 => Err(std::io::Error::other("cut")),
            _ => Ok("er 1"),
        };
        let rest = once(sleep(millis(50)).map(|()| rest));
        let body = once(ready(Ok("ord"))).chain(rest);
        ready((StatusCode::CREATED, axum::body::Body::from_stream(body)))
    };
    let url = run(Router::new().route("/", post(handler))).await;
    let response = client(quick()).post(url).send().await.unwrap();
    assert_eq!(response.attempts(), 2);
    assert_eq!(response.text().await.unwrap(), "order 1");
}

#[tokio::test]
async fn a_stream_is_returned_before_its_end() {
    let handler = || {
        let first = once(ready(Ok::<_, Infallible>("first")));
        ready(axum::body::Body::from_stream(first.chain(pending())))
    };
    let url = run(Router::new().route("/", post(handler))).await;
    let mut response = client(quick()).post(url).send().await.unwrap();
    assert_eq!(response.chunk().await.unwrap().unwrap(), "first");
}

#[tokio::test]
async fn a_connection_whose_answer_was_read_serves_the_next_attempt() {
    let server = Server::new([
        problem(503, "urn:idempotency:overloaded"),
        Act::Answer(500, String::new(), "x".repeat(100_000)),
        status(201),
    ])
    .await;
    client(quick()).post(server.url()).send().await.unwrap();
    let seen = server.seen();
    let connections: Vec<_> = seen.iter().map(|attempt| attempt.connection).collect();
    assert_eq!(connections, [0; 3]);
}

/// The client has to read a problem to learn its type.
#[tokio::test]
async fn a_long_answer_without_a_length_is_complete() {
    use axum::http::header;
    let text = format!(
        r#"{{"type":"about:blank","detail":"{}"}}"#,
        "x".repeat(3 << 20)
    );
    let body = text.clone();
    let handler = move || {
        let head = [(header::CONTENT_TYPE, "application/problem+json")];
        ready((StatusCode::IM_A_TEAPOT, head, chunked(body.clone())))
    };
    let url = run(Router::new().route("/", post(handler))).await;
    let response = client(quick()).post(url).send().await.unwrap();
    assert_eq!((response.status().as_u16(), response.attempts()), (418, 1));
    assert!(response.text().await.unwrap() == text);
}
