//! A master that is found through Redis Sentinel.

use std::time::Duration;

use idempotent_runtime::{
    ErrorKind, RedisStore,
    store::{Store as _, Token, unstable::claim_rules::ClaimOutcome},
    testing,
};
use idempotent_tests::{
    log::Log,
    redis::{RedisSentinel, RedisServer, assuming_durable},
    store::{claim, key},
    wait::eventually,
};
use tokio::time::timeout;

use super::{
    client::{Client, NAMESPACE, store_at},
    journals::the_worker_finishes_payments,
    lock::locks_and_caches_work,
};

async fn store(sentinel: &RedisSentinel) -> RedisStore {
    let urls = sentinel.urls();
    let store = assuming_durable()
        .connect_sentinel(urls, sentinel.name(), NAMESPACE)
        .await;
    store.unwrap()
}

#[tokio::test]
async fn commands_go_to_the_new_master_after_a_failover_or_a_crash() {
    let mut sentinel = RedisSentinel::start();
    let store = store(&sentinel).await;
    let client = |n| Client {
        store: &store,
        key: key(n),
    };
    client(1).claim(claim(Token::unique())).await.unwrap();
    let first = key(1);
    let mut watch = store.changed(&first);
    timeout(Duration::from_millis(200), &mut watch)
        .await
        .unwrap_err();

    sentinel.fail_over();
    timeout(Duration::from_secs(2), watch).await.unwrap();
    let claimed = client(2).claim(claim(Token::unique())).await.unwrap();
    assert_eq!(claimed, ClaimOutcome::Claimed);
    let found = client(1).claim(claim(Token::unique())).await.unwrap();
    assert!(
        matches!(found, ClaimOutcome::InProgress { .. }),
        "{found:?}"
    );

    sentinel.kill_master();
    eventually("another master is used", async || {
        client(3).claim(claim(Token::unique())).await.is_ok()
    })
    .await;
}

#[tokio::test]
async fn a_sentinel_that_hangs_does_not_delay_the_start() {
    let sentinel = RedisSentinel::start();
    let unknown = assuming_durable()
        .connect_sentinel(sentinel.urls(), "nobody", NAMESPACE)
        .await;
    let error = unknown.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Store);
    assert!(format!("{error:#}").contains("nobody"), "{error}");

    sentinel.sentinels()[0].freeze();
    let (log, _guard) = Log::begin();
    let store = store(&sentinel).await;
    // A store that waits for the frozen sentinel gives up, and starts without a connection.
    assert_eq!(log.with("cannot be reached"), [""; 0]);
    store.probe().await.unwrap();
    sentinel.sentinels()[0].thaw();
}

#[tokio::test]
async fn commands_go_to_the_new_master_when_the_old_one_hangs() {
    let sentinel = RedisSentinel::start();
    let store = store(&sentinel).await;
    let client = Client {
        store: &store,
        key: key(1),
    };
    client.claim(claim(Token::unique())).await.unwrap();
    sentinel.notice_failures_soon();
    let frozen = sentinel.master();
    frozen.freeze();
    eventually("a probe finds the other", async || {
        matches!(
            timeout(Duration::from_secs(1), store.probe()).await,
            Ok(Ok(()))
        )
    })
    .await;
    let found = client.claim(claim(Token::unique())).await.unwrap();
    assert!(
        matches!(found, ClaimOutcome::InProgress { .. }),
        "{found:?}"
    );
    assert_ne!(sentinel.master().port(), frozen.port());
    frozen.thaw();
}

#[tokio::test]
async fn a_master_that_accepts_writes_without_a_replica_gets_one_warning_for_each_store() {
    let sentinel = RedisSentinel::start();
    let master = sentinel.master();
    let (log, _guard) = Log::begin();
    let warnings = || log.with("`min-replicas-to-write 1`").len();
    store_at(&master.url()).await.probe().await.unwrap();
    assert_eq!(warnings(), 0, "without Sentinel");

    for stores in 1..=2 {
        store(&sentinel).await.probe().await.unwrap();
        assert_eq!(warnings(), stores);
    }

    master.cli(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    store(&sentinel).await.probe().await.unwrap();
    assert_eq!(warnings(), 2, "with the setting");
}

#[tokio::test]
async fn credentials_are_for_the_master() {
    // The sentinels need no credentials, and do not know this user.
    let sentinel = RedisSentinel::with(&["user app on >secret ~* +@all"]);
    let with = |credentials: &str| {
        let urls = sentinel.urls();
        let urls = urls
            .iter()
            .map(|url| url.replace("://", &format!("://{credentials}@")));
        assuming_durable().connect_sentinel(urls.collect::<Vec<_>>(), sentinel.name(), NAMESPACE)
    };
    let store = with("app:secret").await.unwrap();
    let client = Client {
        store: &store,
        key: key(1),
    };
    client.claim(claim(Token::unique())).await.unwrap();
    let user = sentinel.master().cli(&["CLIENT", "LIST"]);
    assert!(user.contains("user=app"), "{user}");
    let error = with("app:wrong").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Store);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_and_locks_keep_their_rules_after_a_failover() {
    let mut sentinel = RedisSentinel::start();
    let store = store(&sentinel).await;
    locks_and_caches_work(&store).await;
    sentinel.fail_over();
    testing::contract(async || store.clone()).await;
    sentinel.kill_master();
    store.probe().await.unwrap();
    locks_and_caches_work(&store).await;
}

#[tokio::test]
async fn the_worker_finishes_abandoned_payments_after_a_failover() {
    let sentinel = RedisSentinel::start();
    let store = store(&sentinel).await;
    let size = |server: &RedisServer| server.cli(&["DBSIZE"]);
    the_worker_finishes_payments(&store, async || {
        // Replication is asynchronous, and the store must lose no confirmed write.
        eventually("the replica has all journals", async || {
            sentinel
                .servers()
                .iter()
                .all(|server| size(server) == size(sentinel.master()))
        })
        .await;
        sentinel.fail_over();
    })
    .await;
}
