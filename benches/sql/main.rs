//! The cost of the SQL stores, compared with the same write without the library.
//!
//! `benches/README.md` describes the method and the output.
#![expect(
    clippy::cast_precision_loss,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "a benchmark prints, and panics where it cannot measure"
)]

mod cost;
mod footprint;
mod size;
mod waiting;
mod service;
mod order;
#[path = "../common/postgres_server.rs"]
mod postgres_server;
#[path = "../common/stats.rs"]
mod stats;
#[path = "../common/args.rs"]
mod args;

use self::{args::is_selected, postgres_server::Server};

#[tokio::main(worker_threads = 2)]
async fn main() {
    // `cargo test` and `cargo bench -- --list` run benchmarks too, to see that they start.
    if std::env::args().any(|arg| arg == "--test" || arg == "--list") {
        return;
    }
    if is_selected("sqlite") {
        cost::on_sqlite().await;
    }
    let server = Server::start();
    if is_selected("cost") {
        cost::on_postgres(&server.url()).await;
    }
    if is_selected("waiting") {
        waiting::report(&server.url()).await;
    }
    if is_selected("footprint") {
        footprint::on_postgres(&server.url()).await;
        footprint::on_sqlite().await;
    }
    if is_selected("purge") {
        size::purge_on_postgres(&server.url()).await;
        size::purge_on_sqlite().await;
    }
    if is_selected("size") {
        size::report(&server.url()).await;
    }
}
