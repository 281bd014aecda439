//! A hand-written queue with the least work: it takes jobs in batches, and deletes them in batches.
//!
//! It has no retries, and never recovers the jobs of a worker that has crashed.

use std::sync::Arc;

use futures_util::{
    StreamExt as _,
    future::{BoxFuture, join3},
    stream,
};
use sqlx::PgPool;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio_util::sync::CancellationToken;

use super::provider::Provider;

pub(crate) const COUNT_UNFINISHED: &str = "SELECT count(*) FROM receipts";
const CREATE_TABLE: &str =
    "CREATE TABLE receipts (order_id bigint PRIMARY KEY, is_taken boolean NOT NULL DEFAULT false)";
const TAKE: &str = "
    UPDATE receipts SET is_taken = true
    WHERE order_id = ANY (ARRAY(
        SELECT order_id FROM receipts WHERE NOT is_taken
        ORDER BY order_id LIMIT $1 FOR UPDATE SKIP LOCKED
    ))
    RETURNING order_id";
const BATCH_SIZE: usize = 1_000;

pub(crate) async fn migrate(pool: &PgPool) {
    sqlx::query(CREATE_TABLE)
        .execute(pool)
        .await
        .expect("a table");
}

pub(crate) async fn enqueue(pool: &PgPool, jobs: i64) {
    let insert = sqlx::query("INSERT INTO receipts SELECT generate_series(1, $1)").bind(jobs);
    insert.execute(pool).await.expect("stored jobs");
}

pub(crate) fn worker(
    slots: usize,
    pool: PgPool,
    provider: Arc<Provider>,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        // The channels let the statements overlap with the calls, so that no slot waits.
        let (taken_sender, taken) = mpsc::channel(BATCH_SIZE);
        let (sent_sender, sent) = mpsc::channel(BATCH_SIZE);
        let stages = join3(
            take_jobs(&pool, taken_sender),
            run_jobs(slots, &provider, taken, sent_sender),
            delete_jobs(&pool, sent),
        );
        stop.run_until_cancelled(stages).await;
    })
}

async fn take_jobs(pool: &PgPool, taken: Sender<i64>) {
    loop {
        let take = sqlx::query_scalar(TAKE).bind(BATCH_SIZE as i64);
        let orders = take.fetch_all(pool).await.expect("a batch");
        if orders.is_empty() {
            return;
        }
        for order in orders {
            taken.send(order).await.expect("the next stage runs");
        }
    }
}

async fn run_jobs(slots: usize, provider: &Provider, mut taken: Receiver<i64>, sent: Sender<i64>) {
    let sent = &sent;
    stream::poll_fn(|context| taken.poll_recv(context))
        .for_each_concurrent(slots, |order| async move {
            provider.send(order).await.expect("no rate limit");
            sent.send(order).await.expect("the next stage runs");
        })
        .await;
}

async fn delete_jobs(pool: &PgPool, mut sent: Receiver<i64>) {
    let mut orders = Vec::new();
    while sent.recv_many(&mut orders, BATCH_SIZE).await > 0 {
        let delete = sqlx::query("DELETE FROM receipts WHERE order_id = ANY ($1)").bind(&orders);
        delete.execute(pool).await.expect("deleted jobs");
        orders.clear();
    }
}
