//! The stored format, and how long entries exist.

use std::{sync::Arc, time::Duration};

use axum::http::{HeaderName, HeaderValue, StatusCode};
use bytes::Bytes;
use idempotent_runtime::store::{
    Claim, Record, Token,
    claim_rules::{ClaimOutcome, CompleteOutcome},
};
use idempotent_tests::{
    redis::RedisServer,
    store::{claim, fingerprint, key, record},
};

use super::client::{Client, keys, store, stored};

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn claims_and_records_are_readable_text() {
    let server = RedisServer::start();
    let store = store(&server).await;
    let client = Client {
        store: &store,
        key: key(1),
    };
    let name = stored(&client.key);
    let token = Token::from_bytes([0xab; 16]);
    client.claim(claim(token)).await.unwrap();
    let (token_digits, digest) = ("ab".repeat(16), "07".repeat(32));
    assert_eq!(
        server.cli(&["GET", &name]),
        format!("IDP1P {token_digits} 01:{digest}\n")
    );

    let headers = [
        (
            HeaderName::from_static("location"),
            HeaderValue::from_static("/orders/7"),
        ),
        (
            HeaderName::from_static("x-name"),
            HeaderValue::from_bytes(b"caf\xe9").unwrap(),
        ),
        (
            HeaderName::from_static("x-name"),
            HeaderValue::from_static("a \"b\" \t\\"),
        ),
        (
            HeaderName::from_static("x-utf8"),
            HeaderValue::from_bytes("é".as_bytes()).unwrap(),
        ),
    ];
    let body = Some(Bytes::from_static(b"{\"id\":7}\n\xff"));
    let record = Arc::new(Record::new(
        fingerprint(),
        StatusCode::CREATED,
        headers,
        body,
    ));
    client.complete(token, Arc::clone(&record)).await.unwrap();
    let text = server.cli(&["GET", &name]);
    let mut lines = text.lines();
    let first = format!("IDP1C {token_digits} 01:{digest}");
    assert_eq!(lines.next(), Some(&*first));
    assert_eq!(
        lines.next(),
        Some(
            r#"{"status":201,"headers":[["location","/orders/7"],["x-name","café"],["x-name","a \"b\" \t\\"],["x-utf8","é"]],"latin1":[1],"body":10}"#
        )
    );
    assert_eq!(lines.next(), Some("{\"id\":7}"));
    let found = client.claim(claim(Token::unique())).await.unwrap();
    assert_eq!(found, ClaimOutcome::Completed(record));
    assert_eq!(keys(&server).len(), 1);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn records_and_claims_expire_in_time() {
    let server = RedisServer::start();
    let store = store(&server).await;
    let week = Duration::from_hours(168);
    for (n, retention, least, most) in [
        (1, week, 604_700_000, 604_800_000),
        (2, Duration::from_secs(5), 4_000, 5_000),
        (3, Duration::MAX, 1 << 40, 1 << 42),
    ] {
        let client = Client {
            store: &store,
            key: key(n),
        };
        let token = Token::unique();
        client.claim(claim(token)).await.unwrap();
        let completed = client.complete_for(token, record(1), retention).await;
        assert_eq!(completed.unwrap(), CompleteOutcome::Stored);
        let left: i64 = server.cli(&["PTTL", &stored(&client.key)]).parse().unwrap();
        assert!(
            (least..=most).contains(&left),
            "{retention:?}: {left} ms left"
        );
    }
    for retention in [
        Duration::ZERO,
        Duration::from_nanos(1),
        Duration::from_micros(999),
    ] {
        let client = Client {
            store: &store,
            key: key(4),
        };
        let token = Token::unique();
        let completed = client.complete_for(token, record(1), retention).await;
        assert_eq!(completed.unwrap(), CompleteOutcome::Stored);
        tokio::time::sleep(Duration::from_millis(5)).await;
        let found = client.claim(claim(token)).await.unwrap();
        assert_eq!(found, ClaimOutcome::Claimed);
        client.release(token).await.unwrap();
    }
    for lease in [Duration::ZERO, Duration::from_nanos(1), Duration::MAX] {
        let client = Client {
            store: &store,
            key: key(5),
        };
        let claim = Claim {
            lease,
            ..claim(Token::unique())
        };
        client.claim(claim).await.unwrap();
        client.renew(claim).await.unwrap();
        client.release(claim.token).await.unwrap();
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn bodies_of_every_size_are_stored() {
    let server = RedisServer::start();
    let store = store(&server).await;
    for (n, size) in [(0, 0), (1, 1), (2, 65_536), (3, 3 << 20)] {
        let client = Client {
            store: &store,
            key: key(n),
        };
        client
            .complete(Token::unique(), record(size))
            .await
            .unwrap();
        let found = client.claim(claim(Token::unique())).await.unwrap();
        assert_eq!(found, ClaimOutcome::Completed(record(size)), "{size} bytes");
    }
    let gone = Arc::new(Record::new(fingerprint(), StatusCode::OK, [], None));
    let client = Client {
        store: &store,
        key: key(4),
    };
    client
        .complete(Token::unique(), Arc::clone(&gone))
        .await
        .unwrap();
    let found = client.claim(claim(Token::unique())).await.unwrap();
    assert_eq!(found, ClaimOutcome::Completed(gone));
}
