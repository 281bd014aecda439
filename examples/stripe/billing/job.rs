//! The job that opens attempts and starts their workflows. Each replica runs it, without a lock.

use std::time::Duration;

use idempotent_runtime::{BoxError, ErrorKind, IdempotencyRuntime};
use tokio::time::sleep;

use super::{
    Billing,
    attempt::{InvoiceAttempt, REPEATED_FAILURES},
};

/// While Stripe is down, the other invoices wait in their table. As workflows, they would all be
/// repeated at the same time, and the worker would lag behind.
const MAX_OPEN_ATTEMPTS: u32 = 100;

/// How long the job sleeps if it can open no attempt.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const ISSUE_AND_REPAIR_INTERVAL: Duration = Duration::from_mins(5);

pub(crate) async fn run_job(billing: Billing, runtime: IdempotencyRuntime) {
    // Prometheus sees the first increase only if it has seen the zero.
    metrics::counter!(REPEATED_FAILURES).increment(0);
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
        if let Err(error) = start_open_attempts(billing, runtime).await {
            tracing::error!(%error, "the open attempts at invoices were not checked");
        }
        sleep(ISSUE_AND_REPAIR_INTERVAL).await;
    }
}

/// A crash between a new row and its `start` leaves an open attempt without a workflow. For all
/// other attempts, a second `start` changes nothing.
async fn start_open_attempts(
    billing: &Billing,
    runtime: &IdempotencyRuntime,
) -> Result<(), BoxError> {
    for attempt in billing.invoices.open_attempts().await? {
        start(runtime, attempt).await;
    }
    Ok(())
}

async fn charge_due_invoices(billing: &Billing, runtime: &IdempotencyRuntime) {
    loop {
        // The job queues behind the requests of the running attempts. So it opens attempts only as
        // fast as they end, and the queue stays short.
        billing.limiter.acquire_one().await;
        match billing.invoices.open_next_attempt(MAX_OPEN_ATTEMPTS).await {
            Ok(Some(attempt)) => start(runtime, attempt).await,
            Ok(None) => sleep(POLL_INTERVAL).await,
            Err(error) => {
                tracing::error!(%error, "no attempt at an invoice was opened");
                sleep(POLL_INTERVAL).await;
            }
        }
    }
}

/// Only logs an error, so that one attempt cannot stop the others.
async fn start(runtime: &IdempotencyRuntime, attempt: InvoiceAttempt) {
    let id = format!("invoice-{}-attempt-{}", attempt.invoice, attempt.id);
    match runtime.start(&id, attempt).await {
        Ok(()) => {}
        // After a release with a new `NAME`, the old workflow still owns its attempt.
        Err(error) if error.kind() == ErrorKind::WorkflowIdTaken => {
            tracing::warn!(%error, id, "an attempt has another workflow already");
        }
        Err(error) => {
            tracing::error!(%error, id, "an attempt was not started, and is started later");
        }
    }
}
