//! A command that its caller gives up leaves no key that never expires.

use std::time::Duration;

use idempotent_runtime::{
    RedisStore,
    store::{Token, unstable::claim_rules::CompleteOutcome},
};
use idempotent_tests::{
    redis::RedisServer,
    store::{Commands as _, HOUR, claim, key, record},
};
use tokio::time::{sleep, timeout};

use super::client::{Client, keys, proxied, store, store_at};

/// A time between zero and much more than a command takes.
fn limit(n: u64) -> Duration {
    Duration::from_micros(n * 37 % 1500)
}

async fn give_up_at_random(store: &RedisStore, rounds: u64, factor: u32) {
    for n in 0..rounds {
        let key = key(n % 7);
        let (token, record) = (Token::unique(), record(40_000));
        drop(timeout(limit(n) * factor, store.claim(&key, claim(token))).await);
        drop(timeout(limit(n + 1) * factor, store.renew(&key, claim(token))).await);
        let completed = store.complete(&key, token, record, HOUR);
        drop(timeout(limit(n + 2) * factor, completed).await);
        drop(timeout(limit(n + 3) * factor, store.release(&key, token)).await);
    }
}

fn every_key_expires(server: &RedisServer) {
    for (key, left) in keys(server) {
        assert!(left >= 0, "{key} never expires");
        // A temporary key has the token as a fourth part.
        if key.split(':').count() == 4 {
            assert!(
                left <= 10_000,
                "the record in {key} is not renamed for {left} ms"
            );
        }
    }
}

#[tokio::test]
async fn a_command_that_was_given_up_leaves_no_endless_key() {
    let server = RedisServer::start();
    let store = store(&server).await;
    give_up_at_random(&store, 300, 1).await;
    sleep(Duration::from_millis(50)).await;
    assert!(!keys(&server).is_empty(), "no command was carried out");
    every_key_expires(&server);
}

#[tokio::test]
async fn a_broken_connection_leaves_no_endless_key() {
    let server = RedisServer::start();
    let (proxy, url) = proxied(&server);
    let store = store_at(&url).await;
    let breaking = async {
        for n in 0..200 {
            sleep(limit(n) * 4).await;
            proxy.cut();
            proxy.pass();
        }
    };
    tokio::join!(breaking, give_up_at_random(&store, 200, 4));
    sleep(Duration::from_millis(50)).await;
    every_key_expires(&server);
    let client = Client {
        store: &store,
        key: key(99),
    };
    let completed = client.complete(Token::unique(), record(1)).await;
    assert_eq!(completed.unwrap(), CompleteOutcome::Stored);
}
