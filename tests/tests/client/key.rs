//! All attempts of a call have the same key.

use std::collections::HashSet;

use axum::http::Extensions;
use idempotent_runtime::{IdempotencyKey, client::ResponseExt};
use reqwest::Method;

use crate::{
    client, quick,
    server::{Act, Attempt, Server, status},
};

#[tokio::test]
async fn all_attempts_of_a_call_have_one_key_and_each_call_its_own() {
    let script = [status(503), Act::Close, status(503), status(201)];
    let server = Server::new(script.clone()).await;
    let client = client(quick());
    let mut keys = HashSet::new();
    for _ in 0..2 {
        server.follow(script.clone());
        let response = client.post(server.url()).body("tea").send().await.unwrap();
        assert_eq!((response.status().as_u16(), response.attempts()), (201, 4));
        assert!(response.is_final() && !response.is_replay());

        let seen = server.seen();
        assert_eq!(seen.len(), 4);
        assert!(seen.iter().all(|attempt| attempt.key() == seen[0].key()));
        let key = seen[0].key().to_owned();
        assert!(
            key.len() == 38 && key.starts_with('"') && key.ends_with('"'),
            "{key}"
        );
        assert_eq!(&key[15..16], "7", "a UUID of version 7: {key}");
        keys.insert(key);
    }
    assert_eq!(keys.len(), 2);
}

/// For example a middleware that refreshes a token. Without a key of the caller's own, each time
/// would be a new request.
#[tokio::test]
async fn a_key_of_the_callers_own_is_the_same_if_another_middleware_retries() {
    let server = Server::new([status(401), status(201)]).await;
    let client = client(quick());
    let mut extensions = Extensions::new();
    extensions.insert("order-1".parse::<IdempotencyKey>().unwrap());
    for status in [401, 201] {
        let request = client.post(server.url()).body("tea").build().unwrap();
        let response = client
            .execute_with_extensions(request, &mut extensions)
            .await
            .unwrap();
        assert_eq!(response.status(), status);
    }
    let seen = server.seen();
    assert_eq!([seen[0].key(), seen[1].key()], [r#""order-1""#; 2]);
}

#[tokio::test]
async fn safe_methods_are_retried_without_a_key() {
    let server = Server::new([status(201)]).await;
    let client = client(quick());
    for (method, keyed) in [
        (Method::GET, false),
        (Method::HEAD, false),
        (Method::OPTIONS, false),
        (Method::PUT, true),
        (Method::PATCH, true),
        (Method::DELETE, true),
    ] {
        server.follow([status(503), status(200)]);
        let response = client.request(method.clone(), server.url()).send().await;
        assert_eq!(response.unwrap().attempts(), 2, "{method}");
        for attempt in server.seen() {
            assert_eq!(
                attempt.header("idempotency-key").is_some(),
                keyed,
                "{method}"
            );
        }
    }
}

#[tokio::test]
async fn a_key_of_the_callers_own_is_kept() {
    let server = Server::new([status(201)]).await;
    let client = client(quick());
    let key = |text: &str| text.parse::<IdempotencyKey>().unwrap();
    let post = || client.post(server.url());
    for (request, expected) in [
        (post().header("idempotency-key", "order-1"), "order-1"),
        (post().with_extension(key("order-1")), r#""order-1""#),
        (
            post().with_extension(key(r#"the "1\2""#)),
            r#""the \"1\\2\"""#,
        ),
        (
            post()
                .header("idempotency-key", "\"a\"")
                .with_extension(key("b")),
            r#""a""#,
        ),
    ] {
        server.follow([status(503), status(201)]);
        request.send().await.unwrap();
        let seen = server.seen();
        let keys: Vec<_> = seen.iter().map(Attempt::key).collect();
        assert_eq!(keys, [expected; 2]);
    }
}

#[tokio::test]
async fn a_server_can_have_another_header_for_it() {
    let server = Server::new([status(201)]).await;
    let client = client(quick().header("x-request-id".parse().unwrap()));
    let moved = client.post(server.url()).header("idempotency-key", "\"a\"");
    moved.send().await.unwrap();
    client.post(server.url()).send().await.unwrap();
    let seen = server.seen();
    assert_eq!(seen[0].header("x-request-id"), Some("\"a\""));
    assert_eq!(seen[1].header("x-request-id").map(str::len), Some(38));
    assert!(
        seen.iter()
            .all(|attempt| attempt.header("idempotency-key").is_none())
    );
}

#[tokio::test]
async fn a_malformed_key_is_rejected_before_anything_is_sent() {
    let server = Server::new([status(201)]).await;
    let client = client(quick());
    let long = "k".repeat(256);
    for (key, why) in [
        ("", "is blank"),
        ("a b", "double quotes"),
        (&long, "over 255"),
    ] {
        let request = client.post(server.url()).header("idempotency-key", key);
        let error = request.send().await.unwrap_err().to_string();
        assert!(
            error.contains("not be sent") || error.contains("cannot be sent"),
            "{error}"
        );
        assert!(error.contains(why), "{error}");
    }
    for key in ["", " ", "k\u{e9}y", "a\nb", &long] {
        assert!(key.parse::<IdempotencyKey>().is_err(), "{key:?}");
    }
    assert_eq!(server.seen().len(), 0);
}
