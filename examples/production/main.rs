//! A service on PostgreSQL, as it runs in production. Customers create orders, get receipts and ask
//! for payouts, a bank reports deposits, and operators look up requests at `/admin`. The guide's
//! page "A service in production" explains this program, and `examples/README.md` has the commands.

#![expect(clippy::print_stdout, reason = "prints its address, and new passwords")]

#[cfg(test)]
mod payout_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod fake;
mod orders;
mod receipt;
mod webhook;
mod payout;
mod bank;
mod provider;
mod balance;
mod login;
mod database;

use std::{env, fmt::Display, io, time::Duration};

use axum::{
    Router,
    extract::State,
    http::StatusCode,
    routing::{get, post},
};
use clap::Parser;
use idempotent_runtime::{BoxError, Caller, IdempotencyRuntime, PostgresStore, admin::Admin};
use sqlx::{PgPool, postgres::PgPoolOptions};
use standardwebhooks::Webhook;
use tokio::net::TcpListener;

use crate::{
    bank::Bank, payout::Payout, provider::Provider, receipt::SendReceipt, webhook::Endpoint,
};

/// The load balancer needs this time to stop sending requests. Measure how long yours takes.
const SHUTDOWN_DELAY: Duration = Duration::from_secs(5);

/// A shop on PostgreSQL. Each command needs the environment variable `DATABASE_URL`.
#[derive(Parser)]
enum Command {
    /// Creates or upgrades the tables. Run this before each deployment.
    Migrate,
    /// Creates an account, and prints its password.
    AddAccount {
        name: String,
        #[arg(value_parser = ["customer", "reader", "decider"])]
        role: String,
    },
    /// Serves requests until SIGTERM. Needs the environment variables `LISTEN`, `NAMESPACE`,
    /// `BANK_URL`, `BANK_TOKEN`, `MAIL_URL`, `MAIL_TOKEN` and `WEBHOOK_SECRET`.
    Serve,
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    // The default level is `INFO`, which the audit log of the admin pages needs.
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let command = Command::parse();
    // For a remote database, add `?sslmode=verify-full` to the URL. sqlx only warns about a typo.
    let url = variable("DATABASE_URL")?;
    // With a minimum, the store keeps a connection too, which it needs if the server is full.
    let pool = PgPoolOptions::new()
        .min_connections(1)
        .connect(&url)
        .await?;
    match command {
        Command::Migrate => database::migrate(&pool).await?,
        Command::AddAccount { name, role } => {
            println!("{}", login::add_account(&pool, &name, &role).await?);
        }
        Command::Serve => serve(pool).await?,
    }
    Ok(())
}

async fn serve(pool: PgPool) -> Result<(), BoxError> {
    let namespace = variable("NAMESPACE")?;
    let bank = Provider::new(parsed("BANK_URL", str::parse)?, variable("BANK_TOKEN")?)?;
    let mailer = Provider::new(parsed("MAIL_URL", str::parse)?, variable("MAIL_TOKEN")?)?;
    let secret = parsed("WEBHOOK_SECRET", Webhook::new)?;
    let listener = TcpListener::bind(variable("LISTEN")?).await?;
    let runtime = runtime(&pool, &namespace, Bank(bank), mailer).await?;

    println!("Listening on http://{}", listener.local_addr()?);
    let app = router(pool, runtime.clone(), Endpoint { secret, namespace });
    let server = runtime.serve_router(listener, app);
    Ok(server.shutdown_delay(SHUTDOWN_DELAY).await?)
}

async fn runtime(
    pool: &PgPool,
    namespace: &str,
    bank: Bank,
    mailer: Provider,
) -> Result<IdempotencyRuntime, BoxError> {
    // This fails if the migrations are missing.
    let store = PostgresStore::new(pool.clone(), namespace).await?;
    database::check_namespace(pool, namespace).await?;
    let runtime = IdempotencyRuntime::builder(Caller::subject())
        .store(store)
        .workflow::<SendReceipt>(mailer)
        .workflow::<Payout>(bank)
        .build()?;
    Ok(runtime)
}

fn router(pool: PgPool, runtime: IdempotencyRuntime, endpoint: Endpoint) -> Router {
    let accounts = pool.clone();
    let admin = Admin::new(runtime.clone(), move |request| {
        login::operator(accounts.clone(), request)
    });
    Router::new()
        .route("/orders", post(orders::create))
        .route("/orders/{id}", get(orders::show))
        .route("/payouts", post(payout::create))
        .route("/payouts/{key}", get(payout::show))
        .route("/webhook", post(webhook::receive).with_state(endpoint))
        .route("/ready", get(ready).with_state(runtime))
        .nest_service("/admin", admin.into_router())
        .with_state(pool)
}

/// The readiness check. It may depend on the store only because every route needs this database.
/// Do not use it for liveness: a restart does not repair the database.
async fn ready(State(runtime): State<IdempotencyRuntime>) -> StatusCode {
    if !runtime.is_shutting_down() && runtime.health().await.is_guarded() {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    }
}

/// Reads a setting from the environment. No setting has a default.
fn variable(name: &str) -> Result<String, String> {
    // A value that was copied from a file often ends with a newline.
    let value = env::var(name).map(|value| value.trim().to_owned());
    let value = value.ok().filter(|value| !value.is_empty());
    value.ok_or_else(|| format!("set the environment variable {name}"))
}

/// Like [`variable`], for a setting that must be parsed. The error does not show its value.
fn parsed<T, E: Display>(name: &str, parse: fn(&str) -> Result<T, E>) -> Result<T, String> {
    parse(&variable(name)?).map_err(|error| format!("correct the variable {name}: {error}"))
}
