//! How long entries exist, and how large they can be.

use std::{sync::Arc, time::Duration};

use axum::http::StatusCode;
use idempotent_runtime::store::{
    Claim, Record, Token,
    unstable::claim_rules::{ClaimOutcome, CompleteOutcome},
};
use idempotent_tests::{
    redis::RedisServer,
    store::{claim, fingerprint, key, record},
};

use super::client::{Client, store, stored};

#[tokio::test]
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
