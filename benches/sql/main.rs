//! What the guarantee costs in a database, beside the same write without it.
//!
//! Starts a PostgreSQL server of its own, which waits for the disk as a real one does. Wall time;
//! what is compared takes turns in one run.
//!
//! | line | is |
//! |---|---|
//! | `RATIO tx_vs_bare_c1`, `_c8` | time of a transactional handler over that of a bare transaction with the same write, 1 and 8 at a time |
//! | `RATIO tx_vs_by_hand` | the same over a plain transaction in which `sqlx` sends the same claim, write and record, 1 at a time |
//! | `RATIO leased_vs_bare_c1`, `_c8` | the same of a handler whose claim and record are writes of their own |
//! | `RATIO sqlite_tx_vs_bare` | transactional, on SQLite |
//! | `RATIO sea_orm_tx_vs_bare_c1`, `_c8`, `sqlite_sea_orm_tx_vs_bare` | SeaORM in a transactional handler over SeaORM in its own transaction: compare with the same lines without `sea_orm` |
//! | `MS unrelated_request_p99` | a query of somebody else while 50 duplicates wait, with a pool of 10 |
//! | `ROWS purge_rows_per_s` | how fast expired records are removed |
//! | `RATIO claim_5m_vs_10k` | time of a claim beside 5 million stored keys over that beside 10 thousand |
//!
//! `cargo bench --features sql --bench sql -- cost` runs one part: `cost`, `sqlite`,
//! `waiting`, `size`.
#![expect(
    clippy::cast_precision_loss,
    clippy::disallowed_methods,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "a benchmark prints, and panics where it cannot measure"
)]

mod cost;
mod size;
mod waiting;
mod service;
mod order;
mod server;

use self::server::Server;

#[tokio::main(worker_threads = 2)]
async fn main() {
    // `cargo test` and `cargo bench -- --list` run benchmarks too, to see that they start.
    if std::env::args().any(|arg| arg == "--test" || arg == "--list") {
        return;
    }
    if asked_for("sqlite") {
        cost::on_sqlite().await;
    }
    let server = Server::start();
    if asked_for("cost") {
        cost::on_postgres(&server.url()).await;
    }
    if asked_for("waiting") {
        waiting::report(&server.url()).await;
    }
    if asked_for("size") {
        size::report(&server.url()).await;
    }
}

/// Whether this part is wanted: all are, unless some are named on the command line.
fn asked_for(part: &str) -> bool {
    let mut named = std::env::args()
        .skip(1)
        .filter(|arg| !arg.starts_with("--"))
        .peekable();
    named.peek().is_none() || named.any(|name| name == part)
}

/// The value that this share of the others is below.
fn percentile(values: &mut [f64], percent: usize) -> f64 {
    values.sort_by(f64::total_cmp);
    values[(values.len() * percent / 100).min(values.len() - 1)]
}

fn median(values: &mut [f64]) -> f64 {
    percentile(values, 50)
}
