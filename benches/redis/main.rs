//! The cost of the Redis store, and the cost of a Redis outage.
//!
//! `benches/README.md` describes the method and the output.
#![expect(
    clippy::cast_precision_loss,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "a benchmark prints, and panics where it cannot measure"
)]

mod latency;
mod load;
mod outage;
mod trips;
mod wake;
mod service;
mod proxy;
#[path = "../common/redis_server.rs"]
mod redis_server;
#[path = "../common/stats.rs"]
mod stats;
#[path = "../common/args.rs"]
mod args;

use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::runtime::{Builder, Runtime};

use self::{args::is_selected, redis_server::Server};

fn main() {
    // `cargo test` and `cargo bench -- --list` run benchmarks too, to see that they start.
    if std::env::args().any(|arg| arg == "--test" || arg == "--list") {
        return;
    }
    PrometheusBuilder::new()
        .install_recorder()
        .expect("no recorder is installed yet");
    let server = Server::start();
    let tokio = workers(2);
    if is_selected("trips") {
        tokio.block_on(trips::report(&server.url()));
    }
    if is_selected("latency") {
        tokio.block_on(latency::report(&server.url()));
    }
    if is_selected("load") {
        tokio.block_on(load::report(&server.url()));
    }
    if is_selected("wake") {
        wake::report(&server.url());
    }
    drop(server);
    if is_selected("outage") {
        tokio.block_on(outage::report());
    }
}

fn workers(threads: usize) -> Runtime {
    Builder::new_multi_thread()
        .worker_threads(threads)
        .enable_all()
        .build()
        .expect("a runtime")
}
