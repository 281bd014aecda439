//! Charges the invoices of subscriptions. The job opens a collection of each due invoice, and a
//! workflow takes the payment of that collection. No customer is waiting, so nothing here has a
//! deadline: a fault of Stripe only delays an invoice.

mod job;
mod collection;
mod rate_limit;

use std::{num::NonZeroU32, sync::Arc, time::Duration};

use async_trait::async_trait;
use idempotent_runtime::BoxError;

use self::rate_limit::{REQUESTS_PER_SECOND, RateLimited, RateLimiter};
pub(crate) use self::{
    collection::{Collection, CollectionOutcome},
    job::run_job,
};
use crate::stripe::{Decline, Stripe, Transport};

/// The state of the job and of the workflow.
#[derive(Clone)]
pub(crate) struct Billing {
    /// Each request of this client waits for the `limiter`.
    stripe: Stripe,
    limiter: Arc<RateLimiter>,
    invoices: Arc<dyn Invoices>,
}

impl Billing {
    /// `replicas` is the largest number of replicas that run at the same time.
    pub(crate) fn new(
        transport: impl Transport + 'static,
        invoices: impl Invoices + 'static,
        replicas: NonZeroU32,
    ) -> Self {
        let limiter = Arc::new(RateLimiter::share_of_replica(REQUESTS_PER_SECOND, replicas));
        Self {
            stripe: Stripe::new(RateLimited::new(transport, Arc::clone(&limiter), replicas)),
            limiter,
            invoices: Arc::new(invoices),
        }
    }
}

/// The invoices and their collections. The shop has them in PostgreSQL, and its simulation in memory.
///
/// A write for a collection is safe to repeat, and has no effect if it arrives after the end of that
/// collection. A missing row is an error.
#[async_trait]
pub(crate) trait Invoices: Send + Sync {
    /// Gives each subscription its invoice for this month.
    async fn issue(&self) -> Result<(), BoxError>;

    /// Opens a collection of the invoice that has been due longest, unless `max_open` collections are
    /// open and not waiting. An invoice with an open or paid collection gets no other one.
    async fn open_next_collection(&self, max_open: u32) -> Result<Option<Collection>, BoxError>;

    async fn open_collections(&self) -> Result<Vec<Collection>, BoxError>;

    /// Stores the intent, unless the collection has one already. Returns the intent of the collection.
    async fn link(&self, collection: i64, intent: Option<&str>)
    -> Result<Option<String>, BoxError>;

    /// From now on, this collection does not count towards `max_open`.
    async fn mark_waiting(&self, collection: i64) -> Result<(), BoxError>;

    /// Stores the decline, unless the collection has one already. Returns the stored decline.
    async fn store_decline(
        &self,
        collection: i64,
        decline: Option<Decline>,
    ) -> Result<Option<Decline>, BoxError>;

    /// Repeats this open collection after `delay`, if there is one. The repeat of a click is a click
    /// too. After a click, the invoice also gets back the date of its next scheduled collection.
    async fn plan_retry(&self, collection: i64, delay: Option<Duration>) -> Result<(), BoxError>;

    async fn close(&self, collection: i64, outcome: CollectionOutcome) -> Result<(), BoxError>;
}
