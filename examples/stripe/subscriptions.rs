//! Charges each subscription once a month, with the workflow of a checkout.

use std::time::Duration;

use idempotent_runtime::{BoxError, IdempotencyRuntime};
use sqlx::PgPool;
use tokio::time::sleep;

use crate::{purchase::Purchase, stripe::PaymentMethod};

const JOB_INTERVAL: Duration = Duration::from_hours(1);

/// Each replica runs this job. It needs no lock, because an id starts only one workflow.
pub(crate) async fn run_job(pool: PgPool, runtime: IdempotencyRuntime) {
    loop {
        if let Err(error) = start_due_invoices(&pool, &runtime).await {
            tracing::error!(%error, "the billing job has failed, and runs again in an hour");
        }
        sleep(JOB_INTERVAL).await;
    }
}

/// The library remembers an id for a week after the end of its workflow. After that, only the
/// unique column `orders.invoice` prevents a second charge. An invoice whose item was sold out has
/// no order, so it is tried again after that week.
async fn start_due_invoices(pool: &PgPool, runtime: &IdempotencyRuntime) -> Result<(), BoxError> {
    let due: Vec<(String, i64, String, String, String)> = sqlx::query_as(
        "SELECT due.invoice, customer, item, stripe_customer, stripe_card
         FROM subscriptions,
             concat('invoice-', id, to_char(now() AT TIME ZONE 'UTC', '-YYYY-MM')) AS due (invoice)
         WHERE NOT EXISTS (SELECT FROM orders WHERE orders.invoice = due.invoice)",
    )
    .fetch_all(pool)
    .await?;
    for (invoice, customer, item, stripe_customer, id) in due {
        let purchase = Purchase {
            customer,
            item,
            payment_method: PaymentMethod::SavedCard {
                id,
                stripe_customer,
            },
            invoice: Some(invoice.clone()),
        };
        runtime.start(&invoice, purchase).await?;
    }
    Ok(())
}
