//! A shop whose clients may send an order twice, which the tests run as a separate process. To try
//! it yourself, begin with `cargo run -p orders -- --help`.
//!
//! Read [`orders`] first: its handlers have `#[idempotent]`. [`serve`] and [`with_store`]
//! below build the runtime. [`durable`] has the same handlers with a database, where an order and
//! the record of its response are one transaction.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a program that talks to its user"
)]

mod args;
mod storm;
mod app;
mod orders;
#[cfg(any(feature = "postgres", feature = "sqlite"))]
mod durable;
mod resource;
mod book;
#[cfg(any(feature = "postgres", feature = "sqlite"))]
mod sql;
mod model;
mod caller;
mod bounded;
mod table;

use std::{
    error::Error,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
    process::ExitCode,
    time::Duration,
};

use axum::Router;
use clap::Parser as _;
#[cfg(feature = "postgres")]
use idempotent_runtime::PostgresStore;
#[cfg(feature = "redis")]
use idempotent_runtime::RedisStore;
#[cfg(feature = "sqlite")]
use idempotent_runtime::SqliteStore;
use idempotent_runtime::{Caller, IdempotencyRuntime, MemoryStore, RuntimeBuilder};
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::net::TcpListener;

use self::{args::Args, book::Book, model::Shop, storm::Storm};

/// The name of the service, because several services may share a store.
#[cfg(any(feature = "postgres", feature = "redis", feature = "sqlite"))]
const SERVICE: &str = "orders-example";
const DEFAULT_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 3000);
/// This is longer than the slowest order.
const SHUTDOWN_LIMIT: Duration = Duration::from_secs(65);

#[tokio::main]
async fn main() -> ExitCode {
    let args = Args::parse();
    let done = match args.storm {
        Some(urls) => {
            let storm = Storm::new(urls, args.orders, args.duplicates, args.work_ms);
            storm.run().await.map_err(Into::into)
        }
        None => Box::pin(serve(args)).await,
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("orders: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn serve(args: Args) -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    // The runtime describes its metrics to the recorder, so the recorder is installed first.
    let metrics = PrometheusBuilder::new().install_recorder()?;

    // `peer` fits only because no proxy is in front of this example.
    let caller = Caller::subject().or(Caller::peer());
    let builder = IdempotencyRuntime::builder(caller).settings(args.settings());
    let (builder, orders) = with_store(builder, &args.store, args.rows.as_deref()).await?;
    let runtime = builder.build()?;

    let listener = listen(args.listen.unwrap_or(DEFAULT_ADDRESS)).await?;
    let address = listener.local_addr()?;
    let app = app::router(address, orders, runtime.clone(), metrics);
    let server = runtime.serve_router(listener, app);
    let server = server.shutdown_limit(SHUTDOWN_LIMIT).into_future();
    let (result, ()) = tokio::join!(server, welcome(address, &args));
    result?;
    println!("Stopped: all orders are finished.");
    Ok(())
}

/// Gives the runtime its store, and returns the routes of the orders. A database keeps the orders,
/// too.
async fn with_store(
    builder: RuntimeBuilder,
    store: &str,
    rows: Option<&Path>,
) -> Result<(RuntimeBuilder, Router<Shop>), Box<dyn Error>> {
    let orders = || Book::open(rows).map(orders::routes);
    match store.split_once(':').map_or(store, |(scheme, _)| scheme) {
        "memory" => Ok((builder.store(MemoryStore::new()), orders()?)),
        // Succeeds while Redis is down, too: the store connects as soon as Redis answers.
        #[cfg(feature = "redis")]
        "redis" | "rediss" => {
            // The application chooses the TLS provider. This fails only if one is installed.
            #[cfg(feature = "redis-rustls")]
            #[expect(deprecated, reason = "`postgres-rustls-ring` needs ring too")]
            drop(rustls::crypto::ring::default_provider().install_default());
            let store = RedisStore::connect(store, SERVICE).await?;
            Ok((builder.store(store), orders()?))
        }
        #[cfg(feature = "sqlite")]
        "sqlite" => {
            let pool = sql::open_file(store).await?;
            SqliteStore::migrate(&pool).await?;
            let store = SqliteStore::new(pool.clone(), SERVICE).await?;
            Ok((builder.store(store), durable::routes(pool).await?))
        }
        #[cfg(feature = "postgres")]
        "postgres" | "postgresql" => {
            let pool = sql::open_server(store).await?;
            PostgresStore::migrate(&pool).await?;
            let store = PostgresStore::new(pool.clone(), SERVICE).await?;
            Ok((builder.store(store), durable::routes(pool).await?))
        }
        _ => Err(format!(
            "this program was built without the store `{store}`. Build it with the feature `redis`, `sqlite` or `postgres`, such as `cargo run -p orders --features redis -- --store redis://127.0.0.1:6379`"
        )
        .into()),
    }
}

async fn listen(address: SocketAddr) -> Result<TcpListener, String> {
    TcpListener::bind(address).await.map_err(|error| {
        let advice = if error.kind() == io::ErrorKind::AddrInUse {
            ": another program listens there. Choose another port with `cargo run -p orders -- --listen 127.0.0.1:3001`"
        } else {
            ""
        };
        format!("cannot listen on {address} ({error}){advice}")
    })
}

/// Prints where the shop listens and what to try. Without `--listen`, it first sends duplicates
/// as a demonstration.
async fn welcome(address: SocketAddr, args: &Args) {
    let shop = format!("http://{address}");
    println!("Listening on {shop}");
    if args.listen.is_none() {
        println!("\nFirst, one order is sent 50 times at once, with the same Idempotency-Key:");
        let storm = Storm::new(vec![shop.clone()], 1, 50, 200);
        if let Err(error) = storm.run().await {
            println!("{error}");
        }
    }
    let create = format!(
        r#"curl -i {shop}/orders -H 'Idempotency-Key: "order-1"' -H 'Content-Type: application/json' -d '{{"item":"tea","quantity":2}}'"#
    );
    println!(
        "\nNow create an order, send the same request again (X-Idempotent-Replay: true), and list the orders:\n\n{create}\n{create}\ncurl {shop}/orders\n"
    );
}
