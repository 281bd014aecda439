//! Checkouts that finish without their customers, even after their process was killed:
//! `cargo run -p payments`.
//!
//! Afterwards the program serves the admin pages, where you decide a shipment in doubt. Read the
//! workflow in `checkout.rs` first, and then `replica.rs`.
#![expect(clippy::print_stdout, reason = "an example shows what it does")]

mod server;
mod story;
mod replica;
mod checkout;
mod mailer;
mod stand_in;
mod services;
mod order;

use std::{env, path::PathBuf, sync::Arc, time::Duration};

use clap::{Parser, Subcommand};
use idempotent_runtime::{BoxError, Settings};
use tracing_subscriber::{
    filter::{LevelFilter, Targets},
    prelude::*,
};

use self::{replica::Replica, stand_in::SharedLedger};

#[derive(Parser)]
struct Args {
    /// Exit after the checkouts, and do not serve the admin pages.
    #[arg(long)]
    exit: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Runs the checkout of Eve. The program starts this process itself, and kills it.
    #[command(hide = true)]
    SecondReplica {
        database: PathBuf,
        services_url: String,
    },
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let args = Args::parse();
    // With `INFO` as the default, the log also shows each failed attempt.
    let filter = Targets::new()
        .with_default(LevelFilter::ERROR)
        .with_target("idempotent_runtime::audit", LevelFilter::INFO);
    tracing_subscriber::fmt().finish().with(filter).init();

    // These times are short, so that you need not wait. Keep the defaults in a real service.
    let settings = Settings::default()
        .worker_interval(Duration::from_millis(200))
        .call_timeout(Duration::from_secs(10))
        .call_grace_period(Duration::from_millis(100));

    if let Some(Command::SecondReplica {
        database,
        services_url,
    }) = args.command
    {
        let settings = settings.lease(Duration::from_secs(2));
        let replica = Replica::start(&database, &services_url, settings).await?;
        return story::pay(&replica, "Eve", "first").await;
    }

    let directory = tempfile::tempdir()?;
    let database = directory.path().join("payments.db");
    let ledger = SharedLedger::default();
    let services_url = stand_in::start(Arc::clone(&ledger)).await?;
    let replica = Replica::start(&database, &services_url, settings).await?;
    let mut second_replica = tokio::process::Command::new(env::current_exe()?);
    second_replica
        .arg("second-replica")
        .arg(database)
        .arg(services_url);

    story::tell(&replica, &ledger, second_replica).await?;
    if args.exit {
        return Ok(replica.runtime.drain(Duration::from_secs(30)).await?);
    }
    println!("\nThe warehouse ships to Finn, but its response is lost. He retries.");
    story::pay(&replica, "Finn", "first").await?;
    story::pay(&replica, "Finn", "first").await?;
    server::run(replica).await
}
