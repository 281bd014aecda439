//! Orders, events and invoices, with failures at every step: `cargo run --release -p shop`.
//!
//! Clients send orders through a proxy that loses responses, and retry. The handler writes the
//! order and an event in one transaction. A relay publishes the event to a broker that loses
//! confirmations, and a consumer books an invoice. At the end, each order exists once and has one
//! invoice.
//!
//! Read [`orders`] first, then [`billing`].

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a program that talks to its user"
)]

mod args;
mod billing;
mod broker;
mod clients;
mod database;
mod orders;
mod proxy;
mod tally;

use std::{error::Error, io, process::ExitCode, time::Duration};

use clap::Parser as _;
use idempotent_runtime::{
    messages::{Outbox, Relay},
    store::SqlStore,
};
use metrics_exporter_prometheus::PrometheusBuilder;
use sqlx::{PgPool, Pool};
use tokio::{net::TcpListener, sync::watch, time::Instant};
use tracing_subscriber::{
    filter::{LevelFilter, Targets},
    fmt,
    layer::SubscriberExt as _,
    util::SubscriberInitExt as _,
};

use self::{args::Args, database::Database, tally::Tally};

/// How long the program waits for the last invoices.
const INVOICE_TIMEOUT: Duration = Duration::from_mins(2);

#[tokio::main]
async fn main() -> ExitCode {
    match open(&Args::parse()).await {
        Ok(tally) => {
            println!("{tally}");
            if tally.is_right() {
                ExitCode::SUCCESS
            } else {
                ExitCode::FAILURE
            }
        }
        Err(error) => {
            eprintln!("shop: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn open(args: &Args) -> Result<Tally, Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let temporary = format!("sqlite://{}", dir.path().join("shop.db").display());
    let url = args.database.as_ref().unwrap_or(&temporary);
    match url.split_once("://") {
        Some(("sqlite", _)) => sell(args, database::open_file(url).await?).await,
        Some(("postgres" | "postgresql", _)) => sell(args, PgPool::connect(url).await?).await,
        _ => Err(format!(
            "`{url}` is no database of this example: use sqlite://FILE or postgres://USER@HOST/DATABASE"
        )
        .into()),
    }
}

/// Hides the warnings about failures that this example causes, but not those about a broker that
/// cannot be reached.
fn log() {
    let told = Targets::new()
        .with_default(LevelFilter::ERROR)
        .with_target("idempotent_runtime::messages::rabbitmq", LevelFilter::WARN);
    tracing_subscriber::registry()
        .with(fmt::layer().with_writer(io::stderr))
        .with(told)
        .init();
}

/// Opens the shop with this database, waits until all clients have their orders, and counts the
/// rows.
async fn sell<DB: Database>(args: &Args, pool: Pool<DB>) -> Result<Tally, Box<dyn Error>> {
    log();
    let metrics = PrometheusBuilder::new().install_recorder()?;
    SqlStore::<DB>::migrate(&pool).await?;
    database::create(&pool).await?;
    let outbox = Outbox::new(pool.clone(), "shop-example").await?;

    let (stop, stopped) = watch::channel(());
    let stopped = move || {
        let mut stopped = stopped.clone();
        // Ends when the sender is dropped.
        async move { while stopped.changed().await.is_ok() {} }
    };
    let billing = billing::consumer(pool.clone(), args).await?;
    let (publisher, consuming) = broker::connect(args, billing, stopped()).await?;
    let relay = Relay::new(&outbox, publisher);
    let relaying = tokio::spawn(relay.run(stopped()));

    let app = orders::router(pool.clone(), outbox).await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let serving = tokio::spawn(async move { axum::serve(listener, app).await });
    let door = proxy::open(address, args.lose).await?;

    let start = Instant::now();
    let bought = clients::buy(args, door).await?;
    while database::invoices(&pool).await? < bought.orders && start.elapsed() < INVOICE_TIMEOUT {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    drop(stop);
    relaying.await?;
    consuming.await??;
    serving.abort();
    let rendered = metrics.render();
    let sent = i64::try_from(billing::counted(&rendered, "outbox_published"))?;
    Ok(Tally {
        bought,
        orders: database::orders(&pool).await?,
        events: sent + database::events(&pool).await?,
        deliveries: billing::deliveries(&rendered),
        invoices: database::invoices(&pool).await?,
        invoiced: database::invoiced(&pool).await?,
        took: start.elapsed(),
    })
}
