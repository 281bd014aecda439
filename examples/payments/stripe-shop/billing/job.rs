//! The job that opens collections and starts their workflows. Each replica runs it, without a lock.

use std::time::Duration;

use idempotent_runtime::{BoxError, ErrorKind, IdempotencyRuntime};
use tokio::time::sleep;

use super::{
    Billing,
    collection::{Collection, GIVEN_UP, REPEATED_FAILURES},
};

/// While Stripe is down, the other invoices wait in their table. As workflows, they would all be
/// repeated at the same time, and the worker would lag behind.
const MAX_OPEN_COLLECTIONS: u32 = 100;

/// How long the job sleeps if it can open no collection.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const ISSUE_AND_REPAIR_INTERVAL: Duration = Duration::from_mins(5);

pub(crate) async fn run_job(billing: Billing, runtime: IdempotencyRuntime) {
    // Prometheus sees the first increase only if it has seen the zero.
    metrics::counter!(REPEATED_FAILURES).increment(0);
    metrics::counter!(GIVEN_UP).increment(0);
    tokio::join!(
        issue_and_repair(&billing, &runtime),
        charge_due_invoices(&billing, &runtime),
    );
}

async fn issue_and_repair(billing: &Billing, runtime: &IdempotencyRuntime) {
    loop {
        if let Err(error) = billing.invoices.issue().await {
            tracing::error!(%error, "the invoices of this month were not issued");
        }
        if let Err(error) = start_open_collections(billing, runtime).await {
            tracing::error!(%error, "the open collections of invoices were not checked");
        }
        sleep(ISSUE_AND_REPAIR_INTERVAL).await;
    }
}

/// A crash between a new row and its `start` leaves an open collection without a workflow. For all
/// other collections, a second `start` changes nothing.
async fn start_open_collections(
    billing: &Billing,
    runtime: &IdempotencyRuntime,
) -> Result<(), BoxError> {
    for collection in billing.invoices.open_collections().await? {
        start(runtime, collection).await;
    }
    Ok(())
}

async fn charge_due_invoices(billing: &Billing, runtime: &IdempotencyRuntime) {
    loop {
        // The job queues behind the requests of the running collections. So it opens collections only as
        // fast as they end, and the queue stays short.
        billing.limiter.acquire_one().await;
        match billing
            .invoices
            .open_next_collection(MAX_OPEN_COLLECTIONS)
            .await
        {
            Ok(Some(collection)) => start(runtime, collection).await,
            Ok(None) => sleep(POLL_INTERVAL).await,
            Err(error) => {
                tracing::error!(%error, "no collection of an invoice was opened");
                sleep(POLL_INTERVAL).await;
            }
        }
    }
}

/// Only logs an error, so that one collection cannot stop the others.
async fn start(runtime: &IdempotencyRuntime, collection: Collection) {
    let id = format!(
        "invoice-{}-collection-{}",
        collection.invoice, collection.id
    );
    match runtime.start(&id, collection).await {
        Ok(()) => {}
        // After a deployment with a new `NAME`, the old workflow still owns its collection.
        Err(error) if error.kind() == ErrorKind::WorkflowIdTaken => {
            tracing::warn!(%error, id, "a collection has another workflow already");
        }
        Err(error) => {
            tracing::error!(%error, id, "a collection was not started, and is started later");
        }
    }
}
