//! PostgreSQL is slow to reply, or to accept logins. The store must not make that worse.
//!
//! The binary `slow_postgres` has the tests with a steady load and a control.

use std::time::Duration;

use axum::{Extension, Router, routing::post};
use futures_util::future::join_all;
use idempotent_runtime::{
    Caller, IdempotencyRuntime, PostgresStore, Settings, Tx, idempotent,
    store::{Store as _, Token},
};
use idempotent_tests::{
    http::{keyed, send, until},
    postgres::{PostgresDatabase, delay_commits, proxied},
    proxy::{NewConnections, Proxy},
    service::{Run, Service},
    shutdown::shut_down,
    store::{Commands as _, claim, key},
    wait::eventually,
};
use sqlx::{Executor as _, Postgres, postgres::PgSslMode};
use tokio::{
    task::coop,
    time::{sleep, timeout},
};

use super::stores;

const SECOND: Duration = Duration::from_secs(1);
const TRAFFIC_SECONDS: u32 = 15;
/// This is more than the 250 ms after which the store suspects a dead connection.
const REPLY_DELAY: Duration = Duration::from_millis(300);

/// A store behind a proxy. All connections of the application's pool are open.
struct Fixture {
    store: PostgresStore,
    proxy: Proxy,
    first_logins: usize,
    database: PostgresDatabase,
}

impl Fixture {
    async fn new(connections: u32) -> Self {
        let database = PostgresDatabase::new().await;
        let (proxy, pool) = proxied(database.url(), connections);
        let store = stores::postgres(pool.clone()).await;
        drop(join_all((0..connections).map(|_| pool.acquire())).await);
        until(|| pool.num_idle() == connections as usize).await;
        Self {
            store,
            first_logins: proxy.connections(),
            proxy,
            database,
        }
    }

    fn logins(&self) -> usize {
        self.proxy.connections() - self.first_logins
    }
}

/// One by one, these writes would need more connections than the store has.
#[tokio::test]
async fn late_replies_under_load_cost_few_requests_and_no_claim() {
    let fixture = Fixture::new(1).await;
    let late_replies = || fixture.proxy.delay_replies(REPLY_DELAY);
    assert_keeps_claim(&fixture, 10, late_replies).await;
}

#[tokio::test]
async fn the_last_open_connection_renews_a_claim_while_logins_hang() {
    let fixture = Fixture::new(1).await;
    let hanging_logins = || {
        fixture.proxy.set_new_connections(NewConnections::Silent);
        fixture.proxy.delay_replies(Duration::from_millis(5));
    };
    assert_keeps_claim(&fixture, 40, hanging_logins).await;
}

/// A handler outlasts its lease, while the application's pool is full and other requests arrive.
async fn assert_keeps_claim(fixture: &Fixture, per_second: u32, begin_fault: impl FnOnce()) {
    let other = stores::postgres(fixture.database.pool(1)).await;
    let service = Service::on([fixture.store.clone(), other]);
    let settings = Settings::default().lease(SECOND * 9).wait(Duration::ZERO);
    let replica = service.replica_with(settings.clone());
    let replica = replica.next_run(Run::new().waits_at_gate());
    let _only_connection = fixture.store.pool().acquire().await.unwrap();
    let first = replica.spawn("/", "x");
    until(|| service.runs.count() == 1).await;

    begin_fault();
    let mut others = Vec::new();
    for number in 0..per_second * TRAFFIC_SECONDS {
        others.push(replica.spawn_with("/", &number.to_string(), "x"));
        sleep(SECOND / per_second).await;
    }
    let retry = service.replica_with(settings).send("/", "x").await;
    assert_eq!(retry.status, 409);
    replica.open_gate();
    first.await.unwrap().assert_fresh(201);

    let replies = join_all(others).await.into_iter().map(Result::unwrap);
    let (served, failed): (Vec<_>, Vec<_>) = replies.partition(|reply| reply.status == 201);
    assert!(failed.len() < served.len(), "{} failed", failed.len());
    assert_eq!(service.runs.count(), 1 + served.len());
    assert!(fixture.logins() <= 25, "{}", fixture.logins());
}

/// If each write waited for a batch for longer than its client, none would ever be sent alone.
#[tokio::test]
async fn an_earlier_slow_batch_does_not_keep_writes_from_the_pool_of_the_application() {
    let Fixture { store, proxy, .. } = &Fixture::new(1).await;
    let write = async || store.renew(&key(0), claim(Token::unique())).await.unwrap();
    write().await;
    proxy.delay_replies(SECOND);
    write().await;

    // Only the application gets a new connection.
    proxy.cut();
    sleep(SECOND * 3).await;
    proxy.pass();
    drop(store.pool().acquire().await.unwrap());
    until(|| store.pool().num_idle() == 1).await;
    proxy.set_new_connections(NewConnections::Refused);

    let written = timeout(SECOND * 5 / 2, write()).await;
    written.expect("the write is sent before its client leaves");
}

/// Without TLS and a password, a login takes less time than a ping and a `BEGIN`.
#[tokio::test]
async fn a_transaction_keeps_a_connection_whose_replies_are_late() {
    #[idempotent(transaction)]
    async fn session(mut tx: Tx<Postgres>) -> String {
        let query = sqlx::query_scalar("SELECT pg_backend_pid()::text");
        query.fetch_one(&mut *tx).await.unwrap()
    }
    let Fixture { store, proxy, .. } = &Fixture::new(1).await;
    let options = store.pool().connect_options().as_ref().clone();
    (store.pool()).set_connect_options(options.ssl_mode(PgSslMode::Disable));
    let runtime = IdempotencyRuntime::builder(Caller::shared()).store(store.clone());
    let app = Router::new()
        .route("/", post(session))
        .layer(Extension(runtime.build().unwrap()));
    let first = send(&app, keyed("/", "first", "")).await;
    until(|| store.pool().num_idle() == 1).await;

    // A login takes 1.5 s, and a ping and a `BEGIN` take 2 s.
    proxy.limit_logins(2);
    proxy.delay_replies(SECOND);
    let second = send(&app, keyed("/", "second", "")).await;
    second.assert_fresh(200);
    assert_eq!(second.text(), first.text());
}

/// The release cannot see a claim that is not committed yet, so it must wait for that commit.
#[tokio::test]
async fn a_client_that_leaves_during_a_slow_commit_leaves_no_claim() {
    let fixture = Fixture::new(1).await;
    let admin = fixture.database.pool(1);
    let replica = Service::on([fixture.store.clone()])
        .with_long_lease()
        .replica();
    delay_commits(&admin, SECOND * 2).await;
    let has_commit = async || {
        let sleeping = "SELECT FROM pg_stat_activity \
            WHERE datname = current_database() AND wait_event = 'PgSleep'";
        !admin.fetch_all(sleeping).await.unwrap().is_empty()
    };
    let client = replica.spawn("/", "x");
    eventually("the claim is being committed", has_commit).await;
    client.abort();

    shut_down(&replica.runtime).await;
    eventually("all commits have ended", async || !has_commit().await).await;
    let claims = admin.fetch_all("SELECT FROM idempotency_records").await;
    assert_eq!(claims.unwrap().len(), 0);
}

/// A slow commit lets the next writes wait longer for a batch, but not until their timeout.
#[tokio::test]
async fn writes_continue_if_the_connections_go_silent_after_a_slow_commit() {
    let fixture = Fixture::new(1).await;
    let admin = fixture.database.pool(1);
    let service = Service::on([fixture.store.clone()]);
    let replica = service.replica();
    delay_commits(&admin, SECOND * 2).await;
    let write = |n| {
        let store = fixture.store.clone();
        tokio::spawn(async move { store.renew(&key(n), claim(Token::unique())).await })
    };
    write(0).await.unwrap().unwrap();

    // Both connections for batches wait for a reply that never comes.
    for n in [1, 2] {
        write(n);
        sleep(SECOND / 5).await;
    }
    fixture.proxy.strand();
    delay_commits(&admin, Duration::ZERO).await;
    let keys = ["a", "b", "c", "d"];
    for reply in join_all(keys.map(|key| replica.spawn_with("/", key, "x"))).await {
        reply.unwrap().assert_fresh(201);
    }
}

/// With one login after the other, the last callers would time out.
#[tokio::test]
async fn callers_with_dead_connections_share_one_extra_login() {
    let fixture = Fixture::new(10).await;
    fixture.proxy.strand();
    fixture.proxy.set_distance(Duration::from_millis(150));
    join_all((0..10).map(async |n| fixture.store.get(&key(n)).await.unwrap())).await;
    // Ten replacements, the shared login, and one more while the replacements are slow.
    assert!(fixture.logins() <= 12, "{}", fixture.logins());
}

#[tokio::test]
async fn a_task_that_must_yield_still_replaces_a_dead_connection() {
    let Fixture { store, proxy, .. } = &Fixture::new(1).await;
    proxy.strand();
    while coop::has_budget_remaining() {
        coop::consume_budget().await;
    }
    store.get(&key(0)).await.unwrap();
}

#[tokio::test]
async fn a_command_that_gives_up_closes_no_connection() {
    let Fixture { store, proxy, .. } = &Fixture::new(1).await;
    proxy.set_new_connections(NewConnections::Silent);
    proxy.hold_replies();
    timeout(SECOND / 10, store.get(&key(0))).await.unwrap_err();
    proxy.pass();
    store.get(&key(0)).await.unwrap();
}

#[tokio::test]
async fn commands_that_give_up_leave_no_backlog() {
    let Fixture { store, proxy, .. } = &Fixture::new(1).await;
    let _only_connection = store.pool().acquire().await.unwrap();
    store.get(&key(0)).await.unwrap();
    proxy.set_new_connections(NewConnections::Silent);
    proxy.hold_replies();
    let pings = proxy.pings();
    for n in 0..200 {
        timeout(SECOND / 500, store.get(&key(n))).await.unwrap_err();
    }
    proxy.pass();
    store.renew(&key(0), claim(Token::unique())).await.unwrap();
    // Each command that was still in the queue of the pool has caused two pings.
    let pings = proxy.pings() - pings;
    assert!(pings <= 20, "{pings}");
}

#[tokio::test]
async fn a_command_whose_login_hangs_takes_the_next_idle_connection() {
    let Fixture { store, proxy, .. } = &Fixture::new(1).await;
    let _only_connection = store.pool().acquire().await.unwrap();
    store.get(&key(0)).await.unwrap();
    proxy.set_new_connections(NewConnections::Silent);
    join_all((0..3).map(async |n| store.get(&key(n)).await.unwrap())).await;
}

#[tokio::test]
async fn a_login_that_outlives_its_command_does_not_keep_the_pool_from_closing() {
    let Fixture { store, proxy, .. } = &Fixture::new(1).await;
    drop(store.pool().acquire().await.unwrap().detach());
    proxy.set_new_connections(NewConnections::Silent);
    timeout(SECOND / 10, store.get(&key(0))).await.unwrap_err();
    timeout(SECOND * 10, store.pool().close()).await.unwrap();
}

#[tokio::test]
async fn a_login_that_outlives_its_command_frees_its_place_when_a_server_answers() {
    let Fixture { store, proxy, .. } = &Fixture::new(1).await;
    drop(store.pool().acquire().await.unwrap().detach());
    proxy.set_new_connections(NewConnections::Silent);
    timeout(SECOND, store.get(&key(0))).await.unwrap_err();
    proxy.set_new_connections(NewConnections::Accepted);
    let connection = timeout(SECOND * 15, store.pool().acquire()).await;
    connection.expect("the pool is free").unwrap();
}
