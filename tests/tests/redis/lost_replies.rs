//! The server carries a command out, but its reply is lost.

use idempotent_runtime::{
    RedisStore,
    store::{
        StoreError, StoreErrorKind, Token,
        unstable::claim_rules::{ClaimOutcome, CompleteOutcome, RenewOutcome},
    },
};
use idempotent_tests::{
    proxy::{Proxy, Then},
    redis::RedisServer,
    store::{claim, key, record},
};

use super::client::{Client, keys, proxied, store_at};

async fn behind_a_proxy() -> (RedisServer, Proxy, RedisStore) {
    let server = RedisServer::start();
    let (proxy, url) = proxied(&server);
    let store = store_at(&url).await;
    (server, proxy, store)
}

fn must_be_unavailable<T: std::fmt::Debug>(answer: Result<T, StoreError>) {
    let error = answer.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Unavailable, "{error}");
}

#[tokio::test]
async fn every_command_can_be_sent_twice() {
    let (server, proxy, store) = behind_a_proxy().await;
    let client = Client {
        store: &store,
        key: key(1),
    };
    let token = Token::unique();
    // The server learns the scripts, so each later command needs one round trip.
    client.renew(claim(token)).await.unwrap();
    client.release(token).await.unwrap();
    client.complete(token, record(1)).await.unwrap();
    server.cli(&["FLUSHALL"]);
    let lose = || proxy.lose_replies(1, Then::Close);

    lose();
    let claimed = client.claim(claim(token)).await.unwrap();
    assert_eq!(claimed, ClaimOutcome::Claimed);
    let found = client.claim(claim(Token::unique())).await.unwrap();
    assert!(
        matches!(found, ClaimOutcome::InProgress { .. }),
        "{found:?}"
    );

    lose();
    let renewed = client.renew(claim(token)).await.unwrap();
    assert_eq!(renewed, RenewOutcome::Renewed);

    // A staged record is sent by a command of its own, before the script.
    for bytes in [9, 40_000] {
        server.cli(&["FLUSHALL"]);
        client.claim(claim(token)).await.unwrap();
        lose();
        let completed = client.complete(token, record(bytes)).await.unwrap();
        assert_eq!(completed, CompleteOutcome::Stored);
        let found = client.claim(claim(Token::unique())).await.unwrap();
        assert_eq!(found, ClaimOutcome::Completed(record(bytes)));
        assert_eq!(keys(&server).len(), 1);
    }

    let client = Client {
        store: &store,
        key: key(2),
    };
    client.claim(claim(token)).await.unwrap();
    lose();
    let released = client.release(token).await.unwrap();
    assert_eq!(released, None);
    assert_eq!(keys(&server).len(), 1, "only the record is left");
}

#[tokio::test]
async fn a_command_ends_when_all_its_replies_are_lost() {
    let (server, proxy, store) = behind_a_proxy().await;
    let client = Client {
        store: &store,
        key: key(1),
    };
    let token = Token::unique();
    proxy.lose_replies(usize::MAX, Then::Close);
    must_be_unavailable(client.claim(claim(token)).await);
    must_be_unavailable(client.complete(token, record(9)).await);
    proxy.pass();
    let completed = client.complete(token, record(9)).await.unwrap();
    assert_eq!(completed, CompleteOutcome::Stored);
    assert_eq!(keys(&server).len(), 1);
}

#[tokio::test]
async fn no_command_fails_because_an_idle_connection_was_closed() {
    let (server, _proxy, store) = behind_a_proxy().await;
    let client = Client {
        store: &store,
        key: key(1),
    };
    let token = Token::unique();
    let close = || {
        let closed = server.cli(&["CLIENT", "KILL", "TYPE", "NORMAL"]);
        assert_ne!(closed.trim(), "0", "the store had no connection");
    };
    close();
    client.claim(claim(token)).await.unwrap();
    close();
    client.renew(claim(token)).await.unwrap();
    close();
    client.complete(token, record(9)).await.unwrap();
    close();
    client.release(token).await.unwrap();
}

#[tokio::test]
async fn a_claim_that_is_sent_twice_has_its_whole_lease() {
    let (server, _proxy, store) = behind_a_proxy().await;
    let client = Client {
        store: &store,
        key: key(1),
    };
    let claim = claim(Token::unique());
    client.claim(claim).await.unwrap();
    let name = super::client::stored(&client.key);
    server.cli(&["PEXPIRE", &name, "5000"]);
    assert_eq!(client.claim(claim).await.unwrap(), ClaimOutcome::Claimed);
    let left: u64 = server.cli(&["PTTL", &name]).parse().unwrap();
    assert!(left > 20_000, "{left} ms of {:?}", claim.lease);
}

#[tokio::test]
async fn a_late_reply_is_not_taken_for_the_reply_to_another_command() {
    let (_server, proxy, store) = behind_a_proxy().await;
    let client = |n| Client {
        store: &store,
        key: key(n),
    };
    client(1)
        .complete(Token::unique(), record(1))
        .await
        .unwrap();
    proxy.stall();
    for n in 2..6 {
        let late = tokio::time::Duration::from_millis(20);
        let (client, token) = (client(n), Token::unique());
        let claimed = tokio::time::timeout(late, client.claim(claim(token))).await;
        claimed.unwrap_err();
        let completed = tokio::time::timeout(late, client.complete(token, record(2))).await;
        completed.unwrap_err();
    }
    proxy.pass();
    for n in 10..20 {
        let (client, token) = (client(n), Token::unique());
        let claimed = client.claim(claim(token)).await.unwrap();
        assert_eq!(claimed, ClaimOutcome::Claimed);
        let size = usize::try_from(n).unwrap();
        client.complete(token, record(size)).await.unwrap();
        let found = client.claim(claim(Token::unique())).await.unwrap();
        assert_eq!(found, ClaimOutcome::Completed(record(size)));
    }
}
