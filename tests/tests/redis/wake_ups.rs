//! The server wakes requests that wait for another replica.

use std::time::Duration;

use futures_util::future::BoxFuture;
use idempotent_runtime::{
    RedisStore,
    store::{Store as _, Token},
};
use idempotent_tests::{
    redis::RedisServer,
    store::{claim, key, record},
    wait::eventually,
};
use tokio::time::{Instant, timeout};

use super::client::{Client, proxied, store, store_at, stored};

async fn claimed(store: &RedisStore, n: u64) -> (Client<'_>, Token) {
    let client = Client { store, key: key(n) };
    let token = Token::unique();
    client.claim(claim(token)).await.unwrap();
    (client, token)
}

/// Begins to wait for a change of the claim.
async fn waits<'a>(store: &'a RedisStore, client: &'a Client<'_>) -> BoxFuture<'a, ()> {
    let mut waiting = store.changed(&client.key);
    let ended = timeout(Duration::from_millis(150), &mut waiting).await;
    assert!(
        ended.is_err(),
        "the wait ended although the claim has not changed"
    );
    waiting
}

async fn is_woken(waiting: BoxFuture<'_, ()>) -> Duration {
    let start = Instant::now();
    let ended = timeout(Duration::from_secs(2), waiting).await;
    assert!(ended.is_ok(), "the waiting request was not woken");
    start.elapsed()
}

#[tokio::test]
async fn a_waiting_request_is_woken_when_the_claim_is_released_completed_or_expired() {
    let server = RedisServer::start();
    let (store, other) = (store(&server).await, store(&server).await);
    for n in 0..4 {
        let (client, token) = claimed(&other, n).await;
        let waiting = waits(&store, &client).await;
        match n {
            0 => drop(client.release(token).await.unwrap()),
            1 => drop(client.complete(token, record(1)).await.unwrap()),
            2 => drop(client.complete(token, record(9_000)).await.unwrap()),
            _ => drop(server.cli(&["PEXPIRE", &stored(&client.key), "1"])),
        }
        let late = is_woken(waiting).await;
        assert!(late < Duration::from_millis(150), "{late:?} in case {n}");
        // The claim has ended already.
        is_woken(store.changed(&client.key)).await;
    }
}

#[tokio::test]
async fn a_broken_connection_wakes_all_requests_and_is_replaced() {
    let server = RedisServer::start();
    let (proxy, url) = proxied(&server);
    let store = store_at(&url).await;
    let (client, token) = claimed(&store, 1).await;
    let waiting = waits(&store, &client).await;
    proxy.cut();
    is_woken(waiting).await;
    proxy.pass();
    client.renew(claim(token)).await.unwrap();
    let waiting = waits(&store, &client).await;
    client.release(token).await.unwrap();
    is_woken(waiting).await;
}

#[tokio::test]
async fn a_request_does_not_wait_for_a_server_that_sends_no_messages() {
    let server = RedisServer::with(&["user app on >secret ~* +@all -client|tracking"]);
    let store = store_at(&format!("redis://app:secret@{}", server.address())).await;
    let (client, _) = claimed(&store, 1).await;
    is_woken(store.changed(&client.key)).await;
}

#[tokio::test]
async fn the_connection_is_closed_together_with_the_store() {
    let server = RedisServer::start();
    let store = store(&server).await;
    let (client, _) = claimed(&store, 1).await;
    drop(waits(&store, &client).await);
    assert_eq!(server.cli(&["CLIENT", "LIST"]).lines().count(), 2);
    drop(store);
    eventually("the connection is closed", async || {
        server.cli(&["CLIENT", "LIST"]).lines().count() == 1
    })
    .await;
}
