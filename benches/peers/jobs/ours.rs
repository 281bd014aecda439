//! The job as a workflow of this library.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt as _, future::BoxFuture, stream};
use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, PostgresStore, RuntimeBuilder, Settings,
    workflow::{CallSafety, Steps, Workflow},
};
use serde::{Deserialize, Serialize};
use sqlx::PgPool;
use tokio_util::sync::CancellationToken;

use super::provider::{Provider, TooManyRequests};

pub(crate) const COUNT_UNFINISHED: &str =
    "SELECT count(*) FROM idempotency_records WHERE journal_state <> 'empty'";
/// For runtimes that accept work, so that a short stall of the machine does not reject any.
pub(crate) const LONG_STORE_TIMEOUT: Duration = Duration::from_secs(10);
const CONCURRENT_STARTS: usize = 256;
const KEYS: CallSafety = CallSafety::KeyValidFor(Duration::from_hours(23));

#[derive(Serialize, Deserialize)]
pub(crate) struct SendReceipt {
    pub(crate) order: i64,
}

impl Workflow for SendReceipt {
    const NAME: &str = "send_receipt";
    type State = Arc<Provider>;
    type Response = ();

    async fn run(self, provider: &Arc<Provider>, steps: &mut Steps) -> Result<(), BoxError> {
        steps
            .call("send", &self.order, KEYS, |_key| provider.send(self.order))
            .no_effect_if(|TooManyRequests| true)
            .await?;
        Ok(())
    }
}

pub(crate) async fn migrate(pool: &PgPool) {
    PostgresStore::migrate(pool).await.expect("a table");
}

pub(crate) async fn enqueue(pool: &PgPool, jobs: i64) {
    let settings = Settings::default()
        .store_timeout(LONG_STORE_TIMEOUT)
        .workflows(|workflows| workflows.worker_concurrency(0));
    let unused_provider = Arc::new(Provider::new(Duration::ZERO));
    let runtime = builder(pool.clone(), unused_provider)
        .await
        .settings(settings)
        .build()
        .expect("the settings are valid");
    stream::iter(1..=jobs)
        .for_each_concurrent(CONCURRENT_STARTS, async |order| {
            let id = format!("receipt-{order}");
            let started = runtime.start(&id, SendReceipt { order }).await;
            started.expect("a stored journal");
        })
        .await;
    drain(&runtime).await;
}

pub(crate) async fn worker(
    pool: PgPool,
    provider: Arc<Provider>,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    let builder = builder(pool, provider).await;
    Box::pin(async move {
        // This starts the worker.
        let runtime = builder.build().expect("the settings are valid");
        stop.cancelled().await;
        drain(&runtime).await;
    })
}

/// Returns a builder with the default settings.
pub(crate) async fn builder(pool: PgPool, provider: Arc<Provider>) -> RuntimeBuilder {
    let store = PostgresStore::new(pool, "bench").await.expect("a store");
    IdempotencyRuntime::builder(Caller::authorization())
        .store(store)
        .workflow::<SendReceipt>(provider)
}

/// Stops the worker, and waits for the last writes of its attempts.
pub(crate) async fn drain(runtime: &IdempotencyRuntime) {
    let drained = runtime.drain(Duration::from_secs(10)).await;
    drained.expect("no attempt is running");
}
