//! The connections of the store: the options and hooks of the pool, poolers and connection limits.

use std::{future::pending, time::Duration};

use futures_util::future::join_all;
use idempotent_runtime::{
    PostgresStore, Settings,
    store::{Store as _, Token},
};
use idempotent_tests::{
    http::Outcome::{Fresh, Replayed},
    postgres::{PostgresDatabase, PostgresServer, proxied},
    service::{Replica, Service},
    store::{Commands as _, claim, key},
    wait::eventually,
};
use sqlx::{Executor as _, PgPool, postgres::PgPoolOptions};
use tokio::time::{sleep, timeout};

use super::stores;

/// A replica with the default settings that has stored the record of the key `k`.
async fn with_record(store: PostgresStore) -> Replica {
    let replica = Service::on([store]).replica_with(Settings::default());
    replica.send("/", "x").await.assert_fresh(201);
    replica.runtime.drain(Duration::from_mins(1)).await.unwrap();
    replica
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_pool_with_a_hook_recovers_from_an_outage_and_a_full_pooler_is_no_outage() {
    let database = PostgresDatabase::new().await;
    let (proxy, plain) = proxied(database.url(), 1);
    plain.execute("CREATE SCHEMA app").await.unwrap();
    let pool = PgPoolOptions::new()
        .after_connect(|connection, _| {
            Box::pin(async { connection.execute("SET search_path = app").await.map(drop) })
        })
        .connect_lazy_with((*plain.connect_options()).clone());
    let replica = with_record(stores::postgres(pool).await).await;
    let is_guarded = async || replica.runtime.health().await.is_guarded();

    proxy.cut();
    assert!(!is_guarded().await);
    proxy.pass();
    eventually("the outage ends", is_guarded).await;
    replica.send("/", "x").await.assert_replayed(201);

    proxy.queue_statements();
    assert_eq!(replica.send("/", "x").await.status, 503);
    proxy.pass();
    eventually("the pooler has room", is_guarded).await;
    replica.send("/", "x").await.assert_replayed(201);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_server_that_rejects_logins_is_not_down() {
    let server = PostgresServer::start();
    let admin = stores::migrated(server.pool(1)).await;
    admin
        .execute("CREATE ROLE limited LOGIN; GRANT ALL ON idempotency_records TO limited")
        .await
        .unwrap();
    let pool = PgPool::connect_lazy(&server.url().replace("postgres@", "limited@")).unwrap();
    let store = PostgresStore::new(pool, "tests").await.unwrap();
    drop(with_record(store.clone()).await);
    for change in [
        "ALTER ROLE limited CONNECTION LIMIT 0",
        "ALTER ROLE limited NOLOGIN",
    ] {
        admin.execute(change).await.unwrap();
        let kill = "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE usename = 'limited'";
        admin.execute(kill).await.unwrap();
        let replica = Service::on([store.clone()]).replica();
        assert_eq!(replica.send("/", "x").await.status, 503, "{change}");
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_probe_succeeds_if_logins_hang_but_a_connection_of_the_pool_answers() {
    // A full pool has a queue. A pool with room opens another connection.
    for max_connections in [1, 5] {
        let database = PostgresDatabase::new().await;
        let (proxy, pool) = proxied(database.url(), max_connections);
        let store = stores::postgres(pool.clone()).await;
        let in_use = join_all((0..pool.size()).map(|_| pool.acquire())).await;
        proxy.stall_new_connections();
        let probe = timeout(Duration::from_secs(10), store.probe());
        let release = async {
            sleep(Duration::from_secs(1)).await;
            drop(in_use);
            if max_connections == 1 {
                // The next query of the application is already waiting.
                let _in_use = pool.acquire().await.unwrap();
                pending::<()>().await;
            }
            pending::<()>().await;
        };
        tokio::select! {
            probed = probe => probed.expect("the probe ends").unwrap(),
            () = release => {}
        }
    }
}

/// Each round trip is shorter than the grace period, but a login takes two of them.
#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_server_with_a_slow_login_is_not_down() {
    let database = PostgresDatabase::new().await;
    let (proxy, pool) = proxied(database.url(), 5);
    let store = stores::postgres(pool).await;
    drop(with_record(store.clone()).await);
    let settings = Settings::default().store_grace_period(Duration::from_secs(6));
    let replica = Service::on([store]).replica_with(settings);
    proxy.strand();
    proxy.delay(Duration::from_millis(3200));
    let outcome = replica.send("/", "x").await.outcome();
    assert!(matches!(outcome, Replayed(201) | Fresh(503)), "{outcome:?}");
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn the_spare_connection_has_the_current_options_of_the_pool() {
    let database = PostgresDatabase::new().await;
    let (old_address, pool) = proxied(database.url(), 1);
    let store = stores::postgres(pool.clone()).await;
    let _in_use = pool.acquire().await.unwrap();
    store.claim(&key(1), claim(Token::unique())).await.unwrap();
    pool.set_connect_options(database.url().parse().unwrap());
    old_address.cut();
    store.claim(&key(2), claim(Token::unique())).await.unwrap();
}
