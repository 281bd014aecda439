//! The worker of this library and job queues with the same jobs, on PostgreSQL.
//!
//! `benches/README.md` describes the method and the output.
#![expect(
    clippy::expect_used,
    clippy::print_stdout,
    reason = "a benchmark prints, and panics where it cannot measure"
)]

mod backlog;
mod replicas;
mod rate;
mod orders;
mod run;
mod variant;
mod ours;
mod river;
mod graphile;
mod floor;
mod provider;
mod database;
mod selection;
#[path = "../../common/args.rs"]
mod args;
#[path = "../../sockets/client.rs"]
mod client;
#[path = "../../common/postgres_server.rs"]
mod postgres_server;
#[path = "../../common/proxy.rs"]
mod proxy;

use self::args::is_selected;

#[tokio::main(worker_threads = 2)]
async fn main() {
    // `cargo test` and `cargo bench -- --list` run benchmarks too, to see that they start.
    if std::env::args().any(|arg| arg == "--test" || arg == "--list") {
        return;
    }
    if is_selected("backlog") {
        backlog::report().await;
    }
    if is_selected("replicas") {
        replicas::report().await;
    }
    if is_selected("rate") {
        rate::report().await;
    }
    if is_selected("orders") {
        orders::report().await;
    }
}
