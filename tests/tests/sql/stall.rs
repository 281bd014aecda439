//! PostgreSQL accepts logins, but its commits wait for a standby. A session then stays even if the
//! store has closed its connection.

use std::{ops::Range, time::Duration};

use futures_util::future::{join_all, try_join_all};
use idempotent_runtime::{
    PostgresStore,
    store::{Store as _, Token},
};
use idempotent_tests::{
    postgres::{PostgresServer, proxied},
    proxy::NewConnections,
    store::{Commands as _, claim, key},
};
use tokio::time::{Instant, sleep, timeout};

use super::stores::{self, set_standby};

/// In each round, sends more claims than the store has connections, and gives them up after half a
/// second.
async fn give_up_claims(store: &PostgresStore, rounds: Range<u64>) {
    for round in rounds {
        let give_up = async |n| {
            let key = key(round * 100 + n);
            let claim = store.claim(&key, claim(Token::unique()));
            drop(timeout(Duration::from_millis(500), claim).await);
        };
        join_all((0..40).map(give_up)).await;
    }
}

#[tokio::test]
async fn a_stall_adds_few_sessions_and_no_commit_is_cancelled() {
    let server = PostgresServer::start();
    let admin = server.pool(1);
    let count = async |query| {
        sqlx::query_scalar::<_, i64>(query)
            .fetch_one(&admin)
            .await
            .unwrap()
    };
    let store = PostgresStore::connect(&server.url(), "tests")
        .await
        .unwrap();
    set_standby(&admin, "nobody").await;
    let began = Instant::now();
    give_up_claims(&store, 0..8).await;
    store.probe().await.unwrap();
    give_up_claims(&store, 8..20).await;

    let sessions =
        count("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'").await;
    let replaced = began.elapsed().as_secs() / 4;
    assert!(
        (10..=21 + replaced).contains(&sessions.unsigned_abs()),
        "{sessions}"
    );
    assert_eq!(count("SELECT count(*) FROM idempotency_records").await, 0);

    set_standby(&admin, "").await;
    store.renew(&key(99), claim(Token::unique())).await.unwrap();
}

/// One by one, the connections would be replaced only after two minutes.
#[tokio::test]
async fn a_failover_or_an_outage_after_a_stall_frees_the_whole_pool() {
    for is_down in [false, true] {
        let (old, new) = (PostgresServer::start(), PostgresServer::start());
        let (proxy, pool) = proxied(&old.url(), 35);
        let store = stores::postgres(pool.clone()).await;
        set_standby(&old.pool(1), "nobody").await;
        give_up_claims(&store, 0..6).await;
        proxy.redirect(([127, 0, 0, 1], new.port()).into());
        if is_down {
            // The stalled connections are already silent. The others must keep working, because
            // `pool.acquire()` would wait for a dead connection even without a store.
            proxy.set_new_connections(NewConnections::Silent);
            sleep(Duration::from_secs(3)).await;
            proxy.set_new_connections(NewConnections::Accepted);
        }
        let whole_pool = try_join_all((0..35).map(|_| pool.acquire()));
        let whole_pool = timeout(Duration::from_secs(15), whole_pool).await;
        whole_pool.expect("the pool is free").unwrap();
    }
}
