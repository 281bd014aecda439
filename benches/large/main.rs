//! The CPU time that large inputs and long backlogs cost, each beside its floor.
//!
//! `benches/README.md` describes the method and the output.
#![expect(
    clippy::cast_precision_loss,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "a benchmark prints, and panics where it cannot measure"
)]

mod json;
mod journal;
mod memory;
mod redis_bytes;
mod waiting_keys;
mod relay_bodies;
mod outbox;
mod rabbitmq;
mod nats;
mod broker;
mod event;
mod clock;
#[path = "../common/redis_server.rs"]
#[expect(dead_code, reason = "this benchmark has no outage")]
mod redis_server;
#[path = "../common/postgres_server.rs"]
#[expect(dead_code, reason = "this benchmark has its own settings")]
mod postgres_server;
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
    if is_selected("json") {
        json::report().await;
    }
    if is_selected("journal") {
        journal::report().await;
    }
    if is_selected("memory") {
        memory::report().await;
    }
    if is_selected("redis_bytes") {
        redis_bytes::report().await;
    }
    if is_selected("waiting_keys") {
        waiting_keys::report().await;
    }
    if is_selected("relay_bodies") {
        relay_bodies::report().await;
    }
    if is_selected("rabbitmq") {
        rabbitmq::report().await;
    }
    if is_selected("nats") {
        nats::report().await;
    }
}
