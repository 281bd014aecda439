//! The pauses between attempts.

use std::time::{Duration, SystemTime};

use idempotent_runtime::client::{ResponseExt, Retry};
use tokio::time::Instant;

use crate::{
    client, millis, quick,
    server::{Act, Server, status, with},
};

/// Answers the first attempt with `answer`, and returns when the two attempts have arrived.
async fn attempts(answer: Act, retry: Retry) -> [Instant; 2] {
    let server = Server::new([answer, status(201)]).await;
    let response = client(retry).post(server.url()).send().await.unwrap();
    assert_eq!((response.status().as_u16(), response.attempts()), (201, 2));
    let seen = server.seen();
    [seen[0].at, seen[1].at]
}

#[tokio::test]
async fn retry_after_is_respected() {
    let patient = || quick().max_retry_after(Duration::from_mins(1));
    let (start, now) = (Instant::now(), SystemTime::now());
    // Dates have whole seconds.
    let text = httpdate::fmt_http_date(now + Duration::from_secs(3));
    let date = httpdate::parse_http_date(&text).unwrap();
    let date = start + date.duration_since(now).unwrap();
    let ([first, second], decimal, [_, dated]) = tokio::join!(
        attempts(with(429, "retry-after: 2"), patient()),
        attempts(with(429, "retry-after: 1.5"), patient()),
        attempts(with(503, format!("retry-after: {text}")), patient()),
    );
    assert!(second - first >= Duration::from_secs(2));
    assert!(decimal[1] - decimal[0] >= millis(1500));
    assert!(dated >= date && date >= start + Duration::from_secs(2));
}

#[tokio::test]
async fn a_malformed_or_huge_retry_after_does_no_harm() {
    let most = millis(700);
    let retry = || quick().max_retry_after(most);
    for nonsense in [
        "",
        "retry-after:",
        "retry-after: abc",
        "retry-after: -5",
        "retry-after: Fri, 31 Dec 1999 23:59:59 GMT",
    ] {
        let [first, second] = attempts(with(429, nonsense), retry()).await;
        let gap = second - first;
        assert!(gap < most, "{nonsense}: {gap:?}");
    }
    for huge in ["99999999999", "99999999999999999999999999"] {
        let answer = with(429, format!("retry-after: {huge}"));
        let [first, second] = attempts(answer, retry()).await;
        let gap = second - first;
        assert!(gap >= most && gap < 5 * most, "{huge}: {gap:?}");
    }
}

/// The pause would end after the deadline, so the client returns the answer.
#[tokio::test]
async fn a_huge_retry_after_without_a_limit_does_not_overflow() {
    let server = Server::new([with(429, "retry-after: 99999999999999999999999")]).await;
    let long = Duration::from_secs(4);
    let retry = quick().max_retry_after(Duration::MAX);
    let client = client(retry.backoff(long, long));
    let response = client.post(server.url()).send().await.unwrap();
    assert_eq!((response.status().as_u16(), response.attempts()), (429, 1));
}
