//! The state of handlers and workflows.

use std::time::Duration;

use idempotent_runtime::messages::Outbox;
use sqlx::{PgPool, Postgres};

use crate::{stripe::Stripe, warehouse::Warehouse};

#[derive(Clone)]
pub(crate) struct Shop {
    pub(crate) pool: PgPool,
    pub(crate) outbox: Outbox<Postgres>,
    pub(crate) stripe: Stripe,
    pub(crate) warehouse: Warehouse,
    /// The key of Stripe.js. It is no secret.
    pub(crate) publishable_key: String,
    /// How long a customer has for 3-D Secure.
    pub(crate) payment_timeout: Duration,
}
