//! Payments with a provider that declines, times out and forgets keys: `cargo run -p payments`.
//!
//! The program makes a few payments, and serves the admin pages, where you decide the stuck ones.
//! With `-- --reconcile`, a job decides them instead. Read the handler in `shop.rs` first, and then
//! `server.rs` or `reconciliation.rs`.
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "an example shows what it does"
)]

mod server;
mod story;
mod reconciliation;
mod shop;
mod mailer;
mod stand_in;
mod provider;

use std::{sync::Arc, time::Duration};

use axum::BoxError;
use clap::Parser;
use idempotent_runtime::{Caller, IdempotencyRuntime, Settings, SqliteStore, messages::Outbox};
use sqlx::{
    SqlitePool,
    sqlite::{SqliteConnectOptions, SqliteJournalMode},
};
use tracing_subscriber::{
    filter::{LevelFilter, Targets},
    prelude::*,
};

use self::{provider::Provider, shop::Shop, stand_in::SharedLedger};

// These times are short, so that the example ends soon. Keep the defaults for a real provider: with
// too short a grace period, the job can decide "no effect" before a slow charge arrives.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const CALL_GRACE_PERIOD: Duration = Duration::from_millis(100);

#[derive(Parser)]
struct Args {
    /// Let the reconciliation job decide the stuck payments, and exit after about ten seconds.
    #[arg(long)]
    reconcile: bool,
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let args = Args::parse();
    // With `INFO` as the default, the log also shows each failed step.
    let filter = Targets::new()
        .with_default(LevelFilter::ERROR)
        .with_target("idempotent_runtime::audit", LevelFilter::INFO);
    tracing_subscriber::fmt().finish().with(filter).init();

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
    Outbox::migrate(&pool).await?;

    let settings = Settings::default()
        .call_timeout(CALL_TIMEOUT)
        .call_grace_period(CALL_GRACE_PERIOD);
    let runtime = IdempotencyRuntime::builder(Caller::subject())
        .settings(settings)
        // `steps.transaction` needs the journals in the same database as the orders.
        .store(SqliteStore::new(pool.clone(), "payments").await?)
        .build()?;

    let ledger = SharedLedger::default();
    let provider_url = stand_in::start(Arc::clone(&ledger)).await?;
    let shop = Shop {
        outbox: Outbox::new(pool.clone(), "payments").await?,
        pool,
        runtime,
        provider: Provider::new(provider_url.clone())?,
    };
    story::make_payments(&shop, &ledger).await?;
    if args.reconcile {
        story::reconcile(&shop, &ledger).await
    } else {
        server::run(shop, &provider_url).await
    }
}
