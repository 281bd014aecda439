//! The environment variables. No secret has a default.

use std::{env, time::Duration};

use idempotent_runtime::{BoxError, Settings, messages::Outbox};
use reqwest::{Client, redirect::Policy};
use sqlx::PgPool;

use crate::{shop::Shop, stripe::Stripe, warehouse::Warehouse};

/// An open order holds its item, for days if it is a debit. The library's default of 100 would let
/// one customer hold the whole stock. This also limits the open refunds of an agent
/// for one order.
const MAX_OPEN_ORDERS_PER_CUSTOMER: usize = 5;

/// A call sends up to three requests. If it ran into its `call_timeout` of 30 s, it would be in
/// doubt, and the workflow could no longer skip it.
const HTTP_TIMEOUT: Duration = Duration::from_secs(8);
/// Unlike the timeout above, this one proves that nothing was sent.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

const DEFAULT_PAYMENT_TIMEOUT: Duration = Duration::from_mins(30);

/// For a remote database, add `?sslmode=verify-full` to the URL.
pub(crate) async fn database() -> Result<PgPool, BoxError> {
    Ok(PgPool::connect(&required("DATABASE_URL")?).await?)
}

pub(crate) async fn shop(namespace: &str) -> Result<Shop, BoxError> {
    let payment_timeout = match optional("PAYMENT_TIMEOUT_SECONDS") {
        Some(seconds) => (seconds.parse().map(Duration::from_secs))
            .map_err(|_| "set PAYMENT_TIMEOUT_SECONDS to a whole number")?,
        None => DEFAULT_PAYMENT_TIMEOUT,
    };
    let publishable_key = required("STRIPE_PUBLISHABLE_KEY")?;
    // Each customer gets this key, so a secret key in its place must not start the shop.
    if !publishable_key.starts_with("pk_") {
        return Err("set STRIPE_PUBLISHABLE_KEY to the key that begins with `pk_`".into());
    }
    let pool = database().await?;
    Ok(Shop {
        stripe: stripe()?,
        warehouse: Warehouse::new(http_client()?, required("WAREHOUSE_URL")?),
        outbox: Outbox::new(pool.clone(), namespace).await?,
        pool,
        publishable_key,
        payment_timeout,
    })
}

fn stripe() -> Result<Stripe, BoxError> {
    let url = optional("STRIPE_URL").unwrap_or_else(|| "https://api.stripe.com".to_owned());
    let secret_key = required("STRIPE_SECRET_KEY")?;
    Ok(Stripe::new(http_client()?, url, secret_key))
}

/// Without redirects, a failed connection proves that nothing was sent.
fn http_client() -> reqwest::Result<Client> {
    Client::builder()
        .redirect(Policy::limited(0))
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(HTTP_TIMEOUT)
        .build()
}

pub(crate) fn settings() -> Result<Settings, BoxError> {
    let json = optional("IDEMPOTENCY_SETTINGS");
    let settings: Settings = serde_json::from_str(json.as_deref().unwrap_or("{}"))
        .map_err(|error| format!("IDEMPOTENCY_SETTINGS is invalid: {error}"))?;
    Ok(settings.workflows(|it| it.max_open_journals_per_caller(MAX_OPEN_ORDERS_PER_CUSTOMER)))
}

pub(crate) fn required(name: &str) -> Result<String, String> {
    optional(name).ok_or_else(|| format!("set the environment variable {name}"))
}

fn optional(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}
