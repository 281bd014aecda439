//! The buffers that background work reads in PostgreSQL: on a small table, on a large one, and
//! while a snapshot has been open for an hour.
//!
//! Only one kind of work runs at a time, so the counts of all statements on the table belong to it.

use std::{sync::Arc, thread, time::Duration};

use idempotent_runtime::{
    Caller, IdempotencyRuntime, Settings, operator::JournalFilter, store::Store,
};
use sqlx::{Executor as _, PgPool};
use tokio::time::sleep;

use super::{
    backend::postgres_store,
    postgres_server::Server,
    service::{Checkout, Service},
};

const FEW: i64 = 100;
const MANY: i64 = 200_000;
/// Enough for two full scans and the polls or purges between them.
const ROUNDS: usize = 50;
const WORKER_INTERVAL: Duration = Duration::from_millis(50);
const SETTINGS: [&str; 6] = [
    "shared_preload_libraries=pg_stat_statements",
    "pg_stat_statements.track_planning=on",
    "autovacuum=off",
    "fsync=off",
    "full_page_writes=off",
    "max_wal_size=4GB",
];

pub(crate) async fn report() {
    let server = Server::with(&SETTINGS);
    let pool = PgPool::connect(&server.url()).await.expect("a database");
    run(&pool, "CREATE EXTENSION pg_stat_statements").await;
    let service = Service::of::<Checkout>(postgres_store(pool.clone()).await, 1);
    service.start("order", Checkout { order: 0 }).await;
    service.wait_for_checks(1).await;
    service.stop().await;
    let postpone = "UPDATE idempotency_records SET due_at = due_at + 86400000";
    run(&pool, postpone).await;

    add_waits(&pool, FEW - 1).await;
    measure(&pool, "small").await;
    add_waits(&pool, MANY - FEW).await;
    measure(&pool, "large").await;

    let mut snapshot = pool.begin().await.expect("a transaction");
    let take = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1";
    snapshot.execute(take).await.expect("a snapshot");
    run(&pool, include_str!("buffers_hour.sql")).await;
    measure(&pool, "snapshot").await;
}

async fn run(pool: &PgPool, sql: &'static str) {
    pool.execute(sql).await.expect("a valid statement");
}

async fn add_waits(pool: &PgPool, waits: i64) {
    let fill = sqlx::query(include_str!("buffers_fill.sql")).bind(waits);
    fill.execute(pool).await.expect("copies");
    run(pool, "VACUUM ANALYZE idempotency_records").await;
}

async fn measure(pool: &PgPool, table: &str) {
    let store = postgres_store(pool.clone()).await;
    print("poll", table, polls(pool, Arc::clone(&store)).await);

    let mut purges = Vec::new();
    for _ in 0..ROUNDS {
        let purge = async { store.purge().await.expect("a purge") };
        purges.push(buffers_of(pool, purge).await);
    }
    print("purge", table, purges);

    // Outside of Tokio a runtime starts no background tasks, which would add their own buffers.
    let replica = thread::spawn(|| runtime(store, 0))
        .join()
        .expect("a runtime");
    let operator = replica.operator();
    let count = async { operator.journal_stats().await.expect("counts") };
    print("gauges", table, vec![buffers_of(pool, count).await]);
    let parked = JournalFilter::new().parked(true);
    // The first list on each connection also reads the catalog.
    let mut lists = Vec::new();
    for _ in 0..ROUNDS {
        let list = async { operator.journals(&parked).await.expect("a list") };
        lists.push(buffers_of(pool, list).await);
    }
    print("parked", table, lists);
}

fn runtime(store: Arc<dyn Store>, worker_concurrency: usize) -> IdempotencyRuntime {
    let settings = Settings::default()
        .store_timeout(Duration::from_mins(1))
        .workflows(|workflows| {
            workflows
                .worker_interval(WORKER_INTERVAL)
                .worker_concurrency(worker_concurrency)
        });
    IdempotencyRuntime::builder(Caller::subject())
        .settings(settings)
        .store(store)
        .workflow::<Checkout>(Arc::default())
        .build()
        .expect("the settings are valid")
}

/// Runs a worker, and returns the buffers of each of its polls.
async fn polls(pool: &PgPool, store: Arc<dyn Store>) -> Vec<i64> {
    let mut before = totals(pool).await;
    let worker = runtime(store, 1);
    let mut polls = Vec::new();
    while polls.len() < ROUNDS {
        sleep(WORKER_INTERVAL / 5).await;
        let after = totals(pool).await;
        // On a busy machine several polls can end between two samples. Each gets their mean.
        if let calls @ 1.. = after.calls - before.calls {
            polls.extend((0..calls).map(|_| (after.buffers - before.buffers) / calls));
            before = after;
        }
    }
    let drained = worker.drain(Duration::from_secs(5)).await;
    drained.expect("no attempt is running");
    // The server finishes a poll that the worker has abandoned.
    let active = "SELECT count(*) > 1 FROM pg_stat_activity WHERE state = 'active'";
    while sqlx::query_scalar(active)
        .fetch_one(pool)
        .await
        .expect("sessions")
    {
        sleep(WORKER_INTERVAL).await;
    }
    polls
}

async fn buffers_of(pool: &PgPool, action: impl Future) -> i64 {
    let before = totals(pool).await;
    action.await;
    totals(pool).await.buffers - before.buffers
}

/// The counts of all statements on the table, with their planning.
struct Totals {
    calls: i64,
    buffers: i64,
}

async fn totals(pool: &PgPool) -> Totals {
    let sum = "SELECT sum(calls)::bigint, sum(shared_blks_hit + shared_blks_read)::bigint
        FROM pg_stat_statements WHERE strpos(query, $1) > 0";
    let sum = sqlx::query_as(sum).bind("idempotency_records");
    let (calls, buffers) = sum.fetch_one(pool).await.expect("statistics");
    Totals { calls, buffers }
}

fn print(work: &str, table: &str, mut samples: Vec<i64>) {
    samples.sort_unstable();
    let (median, max) = (samples[samples.len() / 2], samples[samples.len() - 1]);
    let large = samples.iter().filter(|buffers| **buffers > max / 2).count();
    let all = samples.len();
    println!("BUFFERS {work}/{table} {median} (max {max}; above half of it: {large} of {all})");
}
