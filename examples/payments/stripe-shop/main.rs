//! A shop on PostgreSQL that takes payments with Stripe. One workflow owns each order, from the
//! reservation to the parcel. `README.md` has the commands.

#![expect(clippy::print_stdout, reason = "prints its address, and new passwords")]

mod server;
mod config;
mod page;
mod checkout;
mod status;
mod partial_refund;
mod webhook;
mod purchase;
mod payment;
mod orders;
mod events;
mod login;
mod shop;
mod stripe;
mod warehouse;
mod database;

use std::io;

use clap::Parser;
use idempotent_runtime::BoxError;

/// A shop that takes payments with Stripe. `README.md` lists its environment variables.
#[derive(Parser)]
enum Command {
    /// Creates or upgrades the tables. Run this before each deployment.
    Migrate,
    /// Creates an account, and prints its password.
    AddAccount {
        name: String,
        #[arg(value_parser = ["customer", "support", "operator"])]
        role: String,
    },
    /// Serves requests until SIGTERM.
    Serve,
    /// Runs a demo warehouse. It accepts tea, refuses vases, and ships nothing.
    DemoWarehouse { address: String },
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    // The default level is `INFO`, which the audit log of the admin pages needs.
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    match Command::parse() {
        Command::Migrate => database::migrate(&config::database().await?).await?,
        Command::AddAccount { name, role } => {
            let pool = config::database().await?;
            println!("{}", login::add_account(&pool, &name, &role).await?);
        }
        Command::Serve => server::serve().await?,
        Command::DemoWarehouse { address } => warehouse::serve_demo(&address).await?,
    }
    Ok(())
}
