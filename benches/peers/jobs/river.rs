//! The job in `riverqueue`, which keeps the row of a finished job.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use riverqueue::{
    Client, Job, JobArgs, QUEUE_DEFAULT, QueueConfig, WorkContext, WorkOutcome, Worker, Workers,
    migrate::PostgresMigrator,
};
use serde::{Deserialize, Serialize};
use sqlx::PgPool;
use tokio_util::sync::CancellationToken;

use super::provider::{Provider, TooManyRequests};

pub(crate) const COUNT_UNFINISHED: &str =
    "SELECT count(*) FROM river_job WHERE state <> 'completed'";

#[derive(Clone, Debug, Serialize, Deserialize, JobArgs)]
#[river(kind = "send_receipt")]
struct SendReceipt {
    order: i64,
}

struct Sender(Arc<Provider>);

impl Worker<SendReceipt> for Sender {
    type Error = TooManyRequests;

    async fn work(
        &self,
        _: WorkContext,
        job: Job<SendReceipt>,
    ) -> Result<WorkOutcome, TooManyRequests> {
        self.0.send(job.args.order).await?;
        Ok(WorkOutcome::Complete)
    }
}

pub(crate) fn defaults(slots: usize) -> QueueConfig {
    QueueConfig::new(slots)
}

/// By default, River pauses for 100 ms between two fetches. One millisecond is its minimum.
pub(crate) fn short_pause(slots: usize) -> QueueConfig {
    defaults(slots).with_fetch_cooldown(Duration::from_millis(1))
}

/// Slots that become free during a fetch stay empty until another job ends, or until the next poll.
/// So with slow calls, River needs frequent polls to keep its slots busy.
pub(crate) fn tuned(slots: usize) -> QueueConfig {
    short_pause(slots).with_fetch_poll_interval(Duration::from_millis(1))
}

pub(crate) async fn migrate(pool: &PgPool) {
    let migrator = PostgresMigrator::new(pool.clone());
    migrator.migrate_up().await.expect("River's tables");
}

pub(crate) async fn enqueue(pool: &PgPool, jobs: i64) {
    let client = Client::builder(pool.clone()).build().expect("a client");
    let receipts = (1..=jobs).map(|order| SendReceipt { order });
    client.insert_many(receipts).await.expect("stored jobs");
}

pub(crate) fn worker(
    queue: QueueConfig,
    pool: PgPool,
    provider: Arc<Provider>,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    let mut workers = Workers::new();
    workers.add(Sender(provider)).expect("a valid kind of job");
    let client = Client::builder(pool)
        .workers(workers)
        .queue(QUEUE_DEFAULT, queue)
        .build()
        .expect("the settings are valid");
    Box::pin(async move {
        let running = client.start_with_graceful_stop(stop.cancelled_owned());
        let mut running = running.expect("River starts");
        running.wait().await.expect("River stops without an error");
    })
}
