//! The command line.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use clap::Parser;
use idempotent_runtime::{OnStoreFailure, Settings};

/// A shop whose clients may send an order twice.
#[derive(Debug, Parser)]
pub(crate) struct Args {
    /// Where to listen. Default: 127.0.0.1:3000, after a demonstration with 50 duplicates.
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub(crate) listen: Option<SocketAddr>,

    /// `memory`, `redis://HOST:PORT`, `sqlite://FILE` or `postgres://USER@HOST/DATABASE`.
    #[arg(long, default_value = "memory")]
    pub(crate) store: String,

    /// Keep the orders in this file, which copies may share. Databases do not need it.
    #[arg(long, value_name = "FILE")]
    pub(crate) rows: Option<PathBuf>,

    /// How long a killed process blocks the keys of its orders.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = humantime::parse_duration)]
    lease: Duration,

    /// How long a duplicate waits for the first request.
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = humantime::parse_duration)]
    wait: Duration,

    /// How long a request waits for one command of the store [default: depends on the store].
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    store_timeout: Option<Duration>,

    /// While the store is down: fail open, or reject orders with a 503 [default: closed].
    #[arg(long, value_name = "MODE", value_parser = ["open", "closed"])]
    on_store_failure: Option<String>,

    /// Send duplicates to copies of this program instead [default: `http://127.0.0.1:3000`].
    #[arg(long, value_name = "URL", num_args = 0.., default_missing_value = "http://127.0.0.1:3000")]
    pub(crate) storm: Option<Vec<String>>,

    /// How many orders `--storm` sends.
    #[arg(long, value_name = "N", default_value_t = 200, requires = "storm")]
    pub(crate) orders: usize,

    /// How often `--storm` sends each order.
    #[arg(long, value_name = "N", default_value_t = 10, requires = "storm")]
    pub(crate) duplicates: usize,

    /// How many milliseconds the shop works on each order of `--storm`.
    #[arg(long, value_name = "N", default_value_t = 20, requires = "storm", value_parser = clap::value_parser!(u64).range(..=60_000))]
    pub(crate) work_ms: u64,
}

impl Args {
    pub(crate) fn settings(&self) -> Settings {
        let settings = Settings::default().lease(self.lease).wait(self.wait);
        let settings = match self.on_store_failure.as_deref() {
            Some("open") => settings.on_store_failure(OnStoreFailure::Open),
            Some(_) => settings.on_store_failure(OnStoreFailure::Closed),
            None => settings,
        };
        match self.store_timeout {
            Some(timeout) => settings.store_timeout(timeout),
            None => settings,
        }
    }
}
