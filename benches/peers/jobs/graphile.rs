//! The job in `graphile_worker`, which deletes the row of a finished job.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use graphile_worker::{
    IntoTaskHandlerResult, JobSpec, LocalQueueConfig, TaskHandler, WorkerContext, WorkerOptions,
    WorkerUtils,
};
use serde::{Deserialize, Serialize};
use sqlx::PgPool;
use tokio_util::sync::CancellationToken;

use super::provider::Provider;

pub(crate) const COUNT_UNFINISHED: &str = "SELECT count(*) FROM graphile_worker._private_jobs";
const DEFAULT_SCHEMA: &str = "graphile_worker";

#[derive(Clone, Serialize, Deserialize)]
struct SendReceipt {
    order: i64,
}

impl TaskHandler for SendReceipt {
    const IDENTIFIER: &str = "send_receipt";

    async fn run(self, context: WorkerContext) -> impl IntoTaskHandlerResult {
        let provider = context.get_ext::<Arc<Provider>>().expect("a provider");
        provider.send(self.order).await
    }
}

pub(crate) fn defaults(slots: usize) -> WorkerOptions {
    WorkerOptions::default().concurrency(slots)
}

/// By default, Graphile runs one job in each slot for each poll or notification, and it polls once a
/// second. With a local queue, it fetches batches until no job is left.
pub(crate) fn tuned(slots: usize) -> WorkerOptions {
    let local_queue = LocalQueueConfig::default()
        .with_size(1_000)
        .with_queue_count(4);
    defaults(slots)
        .local_queue(local_queue)
        .complete_job_batch_delay(Duration::from_millis(5))
}

pub(crate) async fn migrate(pool: &PgPool) {
    let utils = WorkerUtils::new(pool.clone(), DEFAULT_SCHEMA);
    utils.migrate().await.expect("Graphile's tables");
}

pub(crate) async fn enqueue(pool: &PgPool, jobs: i64) {
    let utils = WorkerUtils::new(pool.clone(), DEFAULT_SCHEMA);
    let spec = JobSpec::default();
    let receipts: Vec<_> = (1..=jobs)
        .map(|order| (SendReceipt { order }, &spec))
        .collect();
    utils.add_jobs(&receipts).await.expect("stored jobs");
}

pub(crate) async fn worker(
    options: WorkerOptions,
    pool: PgPool,
    provider: Arc<Provider>,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    let worker = options
        .pg_pool(pool)
        .define_job::<SendReceipt>()
        .add_extension(provider)
        // Otherwise Ctrl-C would stop only this worker, and not the benchmark.
        .listen_os_shutdown_signals(false)
        .shutdown_signal(stop.cancelled_owned())
        .init()
        .await
        .expect("the settings are valid");
    Box::pin(async move {
        worker.run().await.expect("Graphile stops without an error");
    })
}
