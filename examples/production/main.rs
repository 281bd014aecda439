//! A service on PostgreSQL, as it runs in production. Customers create orders, and operators look
//! up requests at `/admin`. `examples/README.md` has the commands.

#![expect(clippy::print_stdout, reason = "prints its address, and new passwords")]

mod orders;
mod login;
mod database;

use std::{env, io, time::Duration};

use axum::{
    Router,
    extract::State,
    http::StatusCode,
    routing::{get, post},
};
use clap::Parser;
use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, PostgresStore, admin::Admin, shutdown_signal,
};
use sqlx::PgPool;
use tokio::net::TcpListener;

/// All replicas and all versions of the service must use the same namespace.
const NAMESPACE: &str = "shop";

/// Kubernetes allows 30 s. If a handler can take longer than 23 s, raise both times.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(25);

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
    /// Serves requests until SIGTERM. Needs the environment variable `LISTEN`.
    Serve,
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    // The default level is `INFO`, which the audit log of the admin pages needs.
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let command = Command::parse();
    // For a remote database, add `?sslmode=verify-full` to the URL. sqlx only warns about a typo.
    let pool = PgPool::connect(&variable("DATABASE_URL")?).await?;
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
    let listener = TcpListener::bind(variable("LISTEN")?).await?;
    let signal = shutdown_signal()?;

    let runtime = IdempotencyRuntime::builder(Caller::subject())
        // This fails if the migrations are missing.
        .store(PostgresStore::new(pool.clone(), NAMESPACE).await?)
        .build()?;
    runtime.install()?;

    println!("Listening on http://{}", listener.local_addr()?);
    let app = router(pool, runtime.clone());
    let server = axum::serve(listener, app).with_graceful_shutdown(signal.clone());
    Ok(runtime.serve(server, signal, SHUTDOWN_TIMEOUT).await?)
}

fn router(pool: PgPool, runtime: IdempotencyRuntime) -> Router {
    let accounts = pool.clone();
    let admin = Admin::new(runtime.clone(), move |request| {
        login::operator(accounts.clone(), request)
    });
    Router::new()
        .route("/orders", post(orders::create))
        .route("/orders/{id}", get(orders::show))
        .route("/ready", get(ready).with_state(runtime))
        .nest_service("/admin", admin.into_router())
        .with_state(pool)
}

/// The readiness check. It may depend on the store only because every route needs this database.
/// Do not use it for liveness: a restart does not repair the database.
async fn ready(State(runtime): State<IdempotencyRuntime>) -> StatusCode {
    if runtime.health().await.is_guarded() {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    }
}

/// Reads a setting from the environment. No setting has a default.
fn variable(name: &str) -> Result<String, String> {
    let value = env::var(name).ok().filter(|value| !value.is_empty());
    value.ok_or_else(|| format!("set the environment variable {name}"))
}
