//! Which answers are retried.

use async_trait::async_trait;
use axum::http;
use idempotent_runtime::client::ResponseExt;
use idempotent_tests::http::Runs;
use reqwest::{Client, Request, Response, ResponseBuilderExt as _, redirect::Policy};
use reqwest_middleware::{ClientBuilder, Middleware, Next};
use tokio::time::Instant;

use crate::{
    client, millis, quick,
    server::{Act, Server, problem, status, with},
};

const IN_FLIGHT: &str = "urn:idempotency:in-flight";

#[tokio::test]
async fn a_request_that_is_still_in_progress_is_retried() {
    let server = Server::new([
        Act::Silence,
        problem(409, IN_FLIGHT),
        problem(409, IN_FLIGHT),
        with(201, "x-idempotent-replay: true"),
    ])
    .await;
    let client = client(quick().timeout(millis(200)));
    let response = client.post(server.url()).body("tea").send().await.unwrap();
    assert_eq!((response.status().as_u16(), response.attempts()), (201, 4));
    assert!(response.is_replay() && response.is_final());
    let seen = server.seen();
    assert!(seen.iter().all(|attempt| attempt.key() == seen[0].key()));

    for rejection in [422, 400] {
        server.follow([status(rejection), status(201)]);
        let response = client.post(server.url()).send().await.unwrap();
        assert_eq!(
            (response.status().as_u16(), response.attempts()),
            (rejection, 1)
        );
        assert!(response.is_final());
    }
}

/// Other servers do not say in the way of this library that a request is in progress.
#[tokio::test]
async fn a_plain_409_is_retried_while_the_server_may_work_on_a_lost_attempt() {
    let in_use = || {
        let json = "content-type: application/json".to_owned();
        Act::Answer(409, json, r#"{"error":{"code":"key_in_use"}}"#.to_owned())
    };
    for lost in [Act::Close, status(504)] {
        let server = Server::new([lost, status(409), in_use(), status(201)]).await;
        let response = client(quick()).post(server.url()).send().await.unwrap();
        assert_eq!((response.status().as_u16(), response.attempts()), (201, 4));
    }
    let server = Server::new([Act::Close, status(409)]).await;
    let client = client(quick().attempts(3));
    let response = client.post(server.url()).send().await.unwrap();
    assert_eq!((response.status().as_u16(), response.attempts()), (409, 3));
    assert!(!response.is_final(), "the server may still work");
    // A 503 says that the server does not work on the request.
    server.follow([status(503), status(409)]);
    let response = client.post(server.url()).send().await.unwrap();
    assert_eq!((response.status().as_u16(), response.attempts()), (409, 2));
    assert!(!response.is_final(), "the first attempt is in doubt");
}

#[tokio::test]
async fn only_answers_that_may_change_are_retried() {
    let server = Server::new([status(201)]).await;
    let client = client(quick());
    let elsewhere = "https://docs.example.com/problems/";
    let shouted = Act::Answer(
        409,
        "content-type: Application/Problem+JSON; charset=utf-8".to_owned(),
        format!(r#"{{"type":"{IN_FLIGHT}"}}"#),
    );
    for (answer, again) in [
        (status(408), true),
        (status(429), true),
        (status(500), true),
        (status(502), true),
        (problem(503, "urn:idempotency:store-unavailable"), true),
        (problem(500, "urn:idempotency:transaction-failed"), true),
        (problem(409, &format!("{elsewhere}in-flight")), true),
        (shouted, true),
        (with(409, "retry-after: 1"), true),
        (status(425), true),
        (with(403, "retry-after: 1"), true),
        (with(413, "retry-after: 1"), true),
        (status(501), true),
        (status(403), false),
        (status(409), false),
        (problem(409, "urn:idempotency:response-unavailable"), false),
        (problem(422, "urn:idempotency:key-reused"), false),
        (status(404), false),
        (status(204), false),
        (status(303), false),
    ] {
        let what = format!("{answer:?}");
        server.follow([answer, status(201)]);
        let response = client.post(server.url()).send().await.unwrap();
        assert_eq!(response.attempts(), 1 + u32::from(again), "{what}");
        assert!(response.is_final(), "{what}");
    }
}

/// The caller must keep a stored request, because it can succeed with other credentials, with
/// another URL or after a change of the service.
#[tokio::test]
async fn a_request_that_was_not_handled_is_not_final() {
    for answer in [
        status(401),
        status(407),
        // Without a `Location`, so that it is not followed.
        status(301),
        status(307),
        status(308),
        problem(500, "urn:idempotency:caller-unidentified"),
        problem(500, "urn:idempotency:misconfigured"),
    ] {
        let what = format!("{answer:?}");
        let server = Server::new([answer]).await;
        let response = client(quick()).post(server.url()).send().await.unwrap();
        assert_eq!(response.attempts(), 1, "{what}");
        assert!(!response.is_final(), "{what}");
    }
}

#[tokio::test]
async fn an_unfinished_request_is_neither_retried_nor_final() {
    for (code, name, retry, is_final) in [
        (409, "outcome-unknown", Some("same-key"), false),
        (409, "outcome-unknown", Some("new-key"), false),
        (409, "outcome-unknown", Some("never"), false),
        (409, "outcome-unknown", None, false),
        (409, "steps-diverged", Some("same-key"), false),
        (409, "workflow-parked", Some("same-key"), false),
        (422, "key-reused", Some("same-key"), false),
        (409, "key-reused", Some("same-key"), false),
        (422, "key-reused", Some("never"), true),
        (409, "key-reused", Some("never"), true),
    ] {
        let body = serde_json::json!({ "type": format!("urn:idempotency:{name}"), "retry": retry });
        let headers = "content-type: application/problem+json".to_owned();
        let server = Server::new([Act::Answer(code, headers, body.to_string()), status(201)]).await;
        let response = client(quick()).post(server.url()).send().await.unwrap();
        assert_eq!(response.attempts(), 1, "{code} {body}");
        assert_eq!(response.is_final(), is_final, "{code} {body}");
    }
}

#[tokio::test]
async fn a_response_that_is_marked_as_unfinished_is_not_final() {
    for code in [200, 400, 402, 404, 422] {
        let marked = with(code, "x-idempotent-unfinished: true");
        let server = Server::new([marked, status(code)]).await;
        for is_final in [false, true] {
            let response = client(quick()).post(server.url()).send().await.unwrap();
            assert_eq!(
                (response.attempts(), response.is_final()),
                (1, is_final),
                "{code}"
            );
        }
    }
}

#[tokio::test]
async fn an_unfinished_request_is_retried_after_a_temporary_failure() {
    let server = Server::new([
        with(503, "x-idempotent-unfinished: true"),
        problem(502, "urn:idempotency:workflow-failed"),
        problem(503, "urn:idempotency:workflow-unavailable"),
        status(201),
    ])
    .await;
    let response = client(quick()).post(server.url()).send().await.unwrap();
    assert_eq!(response.attempts(), 4);
    assert!(response.is_final());
}

/// Some servers record errors too, and send the same one for each attempt.
#[tokio::test]
async fn a_replayed_error_is_final() {
    for rejection in [500, 503, 429] {
        let replay = with(rejection, "x-idempotent-replay: true\nretry-after: 1");
        let server = Server::new([status(rejection), replay, status(201)]).await;
        let response = client(quick()).post(server.url()).send().await.unwrap();
        assert_eq!(
            (response.status().as_u16(), response.attempts()),
            (rejection, 2)
        );
        assert!(response.is_replay() && response.is_final(), "{rejection}");
    }
}

#[tokio::test]
async fn the_body_of_a_rejection_is_still_there() {
    let server = Server::new([problem(409, "urn:idempotency:response-unavailable")]).await;
    let response = client(quick()).post(server.url()).send().await.unwrap();
    let text = response.text().await.unwrap();
    assert!(text.contains("response-unavailable"), "{text}");
}

#[tokio::test]
async fn without_the_middleware_the_status_and_headers_count() {
    let http = Client::builder().no_proxy().build().unwrap();
    let server = Server::new([with(201, "x-idempotent-replay: true"), status(503)]).await;
    let replay = http.post(server.url()).send().await.unwrap();
    assert!(replay.is_replay() && replay.is_final());
    let rejection = http.post(server.url()).send().await.unwrap();
    assert!(!rejection.is_replay() && !rejection.is_final());
    assert_eq!(rejection.attempts(), 1);
}

#[tokio::test]
async fn with_the_documented_policy_a_redirect_is_an_error_that_may_have_taken_effect() {
    let http = Client::builder().no_proxy().redirect(Policy::limited(0));
    let client = ClientBuilder::new(http.build().unwrap())
        .with(quick())
        .build();
    for moved in [301, 302, 303, 307, 308] {
        let server = Server::new([with(moved, "location: /new"), status(200)]).await;
        let error = client.post(server.url()).send().await.unwrap_err();
        assert!(error.is_redirect() && !error.is_connect(), "{moved}");
        assert_eq!(server.seen().len(), 1);
    }
}

#[tokio::test]
async fn a_redirect_is_followed_with_key_and_body_or_not_at_all() {
    let as_it_was = Policy::custom(|redirect| match redirect.status().as_u16() {
        307 | 308 => redirect.follow(),
        _ => redirect.stop(),
    });
    let http = Client::builder().no_proxy().redirect(as_it_was);
    let client = ClientBuilder::new(http.build().unwrap())
        .with(quick())
        .build();
    for moved in [307, 308] {
        let server = Server::new([with(moved, "location: /new"), status(201)]).await;
        let request = client.post(server.url()).body("tea");
        assert!(request.send().await.unwrap().is_final());
        let seen = server.seen();
        assert_eq!(seen[1].line, "POST /new HTTP/1.1");
        assert_eq!(
            (seen[0].key(), &seen[0].body),
            (seen[1].key(), &seen[1].body)
        );
    }
    let server = Server::new([with(301, "location: /new"), status(200)]).await;
    let response = client.post(server.url()).send().await.unwrap();
    assert_eq!(response.status(), 301);
    assert!(!response.is_final());
    assert_eq!(server.seen().len(), 1);
}

/// The member `retry` of a problem counts more than its status.
#[tokio::test]
async fn the_client_does_what_a_problem_says() {
    let problem = |status: u16, retry: &str| {
        let header = "content-type: application/problem+json".to_owned();
        Act::Answer(
            status,
            header,
            format!(r#"{{"type":"urn:x","retry":"{retry}"}}"#),
        )
    };
    for (status, retry, attempts) in [
        (503, "never", 1),
        (503, "new-key", 1),
        (400, "same-key", 2),
        (409, "same-key", 2),
    ] {
        let server = Server::new([problem(status, retry), self::status(201)]).await;
        let response = client(quick()).post(server.url()).send().await.unwrap();
        assert_eq!(response.attempts(), attempts, "{status} {retry}");
        assert!(response.is_final());
    }
}

/// Answers without a socket: the first attempt with a 504, and all others with a plain 409.
#[derive(Default)]
struct ConflictAfterTimeout(Runs);

#[async_trait]
impl Middleware for ConflictAfterTimeout {
    async fn handle(
        &self,
        request: Request,
        _: &mut http::Extensions,
        _: Next<'_>,
    ) -> reqwest_middleware::Result<Response> {
        let status = if self.0.add() == 1 { 504 } else { 409 };
        let response = http::Response::builder()
            .url(request.url().clone())
            .status(status);
        Ok(response.body("").unwrap().into())
    }
}

#[tokio::test(start_paused = true)]
async fn a_plain_409_is_returned_once_a_lost_attempt_has_had_its_time() {
    let client = ClientBuilder::new(Client::new())
        .with(quick().timeout(millis(100)))
        .with(ConflictAfterTimeout::default())
        .build();
    let start = Instant::now();
    let response = client.post("http://localhost/").send().await.unwrap();
    assert_eq!(response.status(), 409);
    assert!(!response.is_final() && response.attempts() > 2);
    // A backoff takes up to 10 ms.
    assert!((millis(100)..=millis(110)).contains(&start.elapsed()));
}
