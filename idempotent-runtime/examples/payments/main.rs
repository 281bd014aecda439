//! Payments with a provider that declines, times out and forgets keys: `cargo run -p payments`.
//!
//! The program prints what happens, and ends after about ten seconds. Read the handler in `shop.rs`
//! first, and then the job in `reconciliation.rs`.
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "an example shows what it does"
)]

mod story;
mod reconciliation;
mod shop;
mod stand_in;
mod provider;

use std::{sync::Arc, time::Duration};

use axum::BoxError;
use idempotent_runtime::{Caller, IdempotencyRuntime, Settings, SqliteStore};
use sqlx::{
    SqlitePool,
    sqlite::{SqliteConnectOptions, SqliteJournalMode},
};
use tracing_subscriber::filter::LevelFilter;

use self::{provider::Provider, shop::Shop, stand_in::SharedLedger};

// These times are short, so that the example ends soon. Keep the defaults for a real provider: with
// too short a grace period, the job can decide "no effect" before a slow charge arrives.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const CALL_GRACE_PERIOD: Duration = Duration::from_millis(100);

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    // With `INFO`, the log shows each failed step and each decision.
    tracing_subscriber::fmt()
        .with_max_level(LevelFilter::ERROR)
        .init();

    let directory = tempfile::tempdir()?;
    let options = SqliteConnectOptions::new()
        .filename(directory.path().join("payments.db"))
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal);
    let pool = SqlitePool::connect_with(options).await?;
    sqlx::raw_sql(include_str!("schema.sql"))
        .execute(&pool)
        .await?;
    SqliteStore::migrate(&pool).await?;

    let settings = Settings::default()
        .call_timeout(CALL_TIMEOUT)
        .call_grace_period(CALL_GRACE_PERIOD);
    let runtime = IdempotencyRuntime::builder()
        .caller(Caller::subject())
        .settings(settings)
        // `steps.transaction` needs the journals in the same database as the orders.
        .store(SqliteStore::new(pool.clone(), "payments").await?)
        .build()?;

    let ledger = SharedLedger::default();
    let provider = Provider::new(stand_in::start(Arc::clone(&ledger)).await?)?;
    let shop = Shop {
        pool,
        runtime,
        provider,
    };
    story::run(&shop, &ledger).await
}
