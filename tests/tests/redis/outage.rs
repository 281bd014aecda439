//! Servers that crash, hang or lose their data, and connections on which nothing arrives any more.

use std::time::Duration;

use idempotent_runtime::store::{
    Store as _, StoreErrorKind, Token,
    unstable::claim_rules::{ClaimOutcome, CompleteOutcome, RenewOutcome},
};
use idempotent_tests::{
    redis::RedisServer,
    store::{claim, key, record},
    wait::eventually,
};
use tokio::time::{Instant, timeout};

use super::client::{Client, proxied, store, store_at, stored};

/// How long these tests wait for a command.
const TIMEOUT: Duration = Duration::from_millis(100);

#[tokio::test]
async fn running_requests_restore_their_claims_after_a_restart_without_data() {
    let mut server = RedisServer::start();
    let store = store(&server).await;
    let client = |n| Client {
        store: &store,
        key: key(n),
    };
    let token = Token::unique();
    for n in 1..3 {
        client(n).claim(claim(token)).await.unwrap();
    }
    server.restart_empty();
    let renewed = client(1).renew(claim(token)).await.unwrap();
    assert_eq!(renewed, RenewOutcome::Restored);
    let completed = client(2).complete(token, record(1)).await.unwrap();
    assert_eq!(completed, CompleteOutcome::Stored);
}

#[tokio::test]
async fn a_claim_that_the_server_has_removed_is_restored() {
    let server = RedisServer::start();
    let store = store(&server).await;
    let client = Client {
        store: &store,
        key: key(1),
    };
    let token = Token::unique();
    client.claim(claim(token)).await.unwrap();
    server.cli(&["DEL", &stored(&client.key)]);
    let renewed = client.renew(claim(token)).await.unwrap();
    assert_eq!(renewed, RenewOutcome::Restored);
    server.cli(&["DEL", &stored(&client.key)]);
    let completed = client.complete(token, record(1)).await.unwrap();
    assert_eq!(completed, CompleteOutcome::Stored);
}

#[tokio::test]
async fn commands_fail_at_once_after_a_crash_and_work_after_the_restart() {
    let mut server = RedisServer::start();
    let store = store(&server).await;
    let client = Client {
        store: &store,
        key: key(1),
    };
    client.claim(claim(Token::unique())).await.unwrap();
    server.kill();
    let start = Instant::now();
    for _ in 0..20 {
        let error = client.claim(claim(Token::unique())).await.unwrap_err();
        assert_eq!(error.kind(), StoreErrorKind::Unavailable);
    }
    assert!(
        start.elapsed() < Duration::from_secs(2),
        "{:?}",
        start.elapsed()
    );
    server.restart();
    let claimed = client.claim(claim(Token::unique())).await.unwrap();
    assert_eq!(claimed, ClaimOutcome::Claimed);
}

#[tokio::test]
async fn a_probe_succeeds_only_after_a_hung_server_works_again() {
    let server = RedisServer::start();
    let store = store(&server).await;
    let client = |n| Client {
        store: &store,
        key: key(n),
    };
    client(1).claim(claim(Token::unique())).await.unwrap();
    server.freeze();
    timeout(TIMEOUT, client(2).claim(claim(Token::unique())))
        .await
        .unwrap_err();
    timeout(TIMEOUT, store.probe()).await.unwrap_err();
    server.thaw();
    let start = Instant::now();
    eventually("a probe succeeds", async || store.probe().await.is_ok()).await;
    assert!(
        start.elapsed() < Duration::from_secs(2),
        "{:?}",
        start.elapsed()
    );
    client(3).claim(claim(Token::unique())).await.unwrap();
}

/// The later command is sent on a new connection, and could overtake the first one.
#[tokio::test]
async fn a_command_that_was_given_up_does_not_arrive_after_a_later_one() {
    let server = RedisServer::start();
    let (proxy, url) = proxied(&server);
    let store = store_at(&url).await;
    let client = Client {
        store: &store,
        key: key(1),
    };
    let token = Token::unique();
    // The command needs longer than the engine waits.
    proxy.delay(TIMEOUT * 4);
    let claimed = timeout(TIMEOUT, client.claim(claim(token))).await;
    claimed.unwrap_err();
    proxy.pass();
    store.probe().await.unwrap();
    client.release(token).await.unwrap();
    tokio::time::sleep(TIMEOUT * 5).await;
    assert_eq!(server.cli(&["EXISTS", &stored(&client.key)]), "0");
}

#[tokio::test]
async fn a_dead_connection_is_replaced_and_closed() {
    let server = RedisServer::start();
    let (proxy, url) = proxied(&server);
    let store = store_at(&url).await;
    let client = Client {
        store: &store,
        key: key(1),
    };
    client.claim(claim(Token::unique())).await.unwrap();
    let connected = || server.cli(&["CLIENT", "LIST"]).lines().count() - 1;
    assert_eq!(connected(), 1);

    proxy.strand();
    timeout(TIMEOUT, client.claim(claim(Token::unique())))
        .await
        .unwrap_err();
    timeout(TIMEOUT, client.claim(claim(Token::unique())))
        .await
        .unwrap_err();
    let before = proxy.connections();
    let probes = (0..50).map(|_| store.probe());
    for probed in futures_util::future::join_all(probes).await {
        probed.unwrap();
    }
    assert_eq!(
        proxy.connections(),
        before + 1,
        "simultaneous probes share one connection"
    );
    client.claim(claim(Token::unique())).await.unwrap();
    // The proxy keeps the old connection open, so only the server can close it.
    assert_eq!(connected(), 1, "{}", server.cli(&["CLIENT", "LIST"]));
}
