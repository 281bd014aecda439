//! Workflows: their round trips, their WAL, waits, the worker, and the lists of journals.
//!
//! `benches/README.md` describes the method and the output.
#![expect(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "a benchmark prints, and panics where it cannot measure"
)]

mod trips;
mod wal;
mod wake;
mod start;
mod due;
mod abandoned;
mod idle;
mod list;
mod admin;
mod buffers;
mod wait_cycle;
mod service;
#[path = "../sockets/handler.rs"]
#[expect(dead_code, reason = "this benchmark needs only the payment")]
mod handler;
#[path = "../common/proxy.rs"]
mod proxy;
mod backend;
#[path = "../common/postgres_server.rs"]
mod postgres_server;
#[path = "../common/redis_server.rs"]
#[expect(dead_code, reason = "this benchmark has no outage")]
mod redis_server;
#[path = "../common/stats.rs"]
mod stats;
#[path = "../common/args.rs"]
mod args;

use self::args::is_selected;

#[tokio::main(worker_threads = 2)]
async fn main() {
    // `cargo test` and `cargo bench -- --list` run benchmarks too, to see that they start.
    if std::env::args().any(|arg| arg == "--test" || arg == "--list") {
        return;
    }
    if let Ok(replica) = std::env::var(idle::REPLICA) {
        return idle::run_replica(&replica).await;
    }
    if is_selected("trips") {
        trips::report().await;
    }
    if is_selected("wal") {
        wal::report().await;
    }
    if is_selected("wake") {
        wake::report().await;
    }
    if is_selected("start") {
        start::report().await;
    }
    if is_selected("due") {
        due::report().await;
    }
    if is_selected("abandoned") {
        abandoned::report().await;
    }
    if is_selected("idle") {
        idle::report().await;
    }
    if is_selected("list") {
        list::report().await;
    }
    if is_selected("admin") {
        admin::report().await;
    }
    if is_selected("buffers") {
        buffers::report().await;
    }
}
