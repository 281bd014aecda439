//! What steps cost, and what the list of open journals costs.
//!
//! Starts its own Redis and PostgreSQL servers. Each line begins with the name of a store.
//!
//! | line | is |
//! |---|---|
//! | `RTT .._no_steps`, `_one_call`, `_two_calls` | round trips of a first request, for a caller with a subject |
//! | the same with `_replay` | round trips of its replay |
//! | `PINGS postgres_..` | further round trips with which the pool of `sqlx` tests a connection before and after each use |
//! | `MS .._list_1k`, `_list_1m` | median time to list 100 open journals beside a thousand and a million records |
//! | `RATIO .._list_1m_vs_1k` | the second time over the first |
//! | `MS .._admin_journals_1k`, `_100k`, and their `RATIO` | median time to render the first page of 1,000 and of 100,000 open journals |
//! | the same with `_admin_overview_` | the overview, which also counts the journals |
//!
//! `cargo bench --features redis,sql --bench steps -- trips` runs one part: `trips`, `list`,
//! `admin`.
#![expect(
    clippy::disallowed_methods,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "a benchmark prints, and panics where it cannot measure"
)]

mod trips;
mod list;
mod admin;
mod service;
#[path = "../sql/server.rs"]
mod postgres_server;
#[path = "../redis/server.rs"]
#[expect(dead_code, reason = "this benchmark has no outage")]
mod redis_server;

#[tokio::main(worker_threads = 2)]
async fn main() {
    // `cargo test` and `cargo bench -- --list` run benchmarks too, to see that they start.
    if std::env::args().any(|arg| arg == "--test" || arg == "--list") {
        return;
    }
    if asked_for("trips") {
        trips::report().await;
    }
    if asked_for("list") {
        list::report().await;
    }
    if asked_for("admin") {
        admin::report().await;
    }
}

/// True if the command line names this part, or no part.
fn asked_for(part: &str) -> bool {
    let mut named = std::env::args()
        .skip(1)
        .filter(|arg| !arg.starts_with("--"))
        .peekable();
    named.peek().is_none() || named.any(|name| name == part)
}
