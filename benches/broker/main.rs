//! What the same promise costs for messages.
//!
//! Starts a PostgreSQL server of its own, and uses RabbitMQ at `AMQP_URL`, by default that of this
//! machine. Wall time; what is compared takes turns in one run.
//!
//! | line | is |
//! |---|---|
//! | `RATIO inbox_vs_none` | time of a message with an inbox over that without, 20 at a time |
//! | `RATIO relay_msgs_per_s_vs_publish` | messages a second by outbox and relay over those published in one go |
//! | `RATIO outbox_vs_bare_insert` | time of a transaction that publishes an event over one that inserts the same bytes into a plain table |
//! | `RATIO hot_key_1m_vs_2k` | events a second of one ordering key with a million waiting over those with 2,000: the lower of `.._postgres` and `.._sqlite` |
//!
//! `cargo bench --features broker --bench broker -- outbox` runs one part: `inbox`, `relay`,
//! `outbox`, `backlog`.
#![expect(
    clippy::disallowed_methods,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "a benchmark prints, and panics where it cannot measure"
)]

mod backlog;
mod inbox;
mod outbox;
mod relay;
#[path = "../sql/server.rs"]
mod server;

use idempotent_runtime::messages::{Event, Inbox, Outbox};
use serde::{Deserialize, Serialize};
use sqlx::{PgPool, postgres::PgPoolOptions};

use self::server::Server;

/// An event of an ordinary size.
#[derive(Clone, Serialize, Deserialize)]
struct Placed {
    order: i64,
    text: String,
}

impl Event for Placed {
    const TYPE: &'static str = "bench.placed";
}

impl Placed {
    fn new(order: i64) -> Self {
        Self {
            order,
            text: "a pound of tea, the black one from the hills".repeat(4),
        }
    }
}

#[tokio::main(worker_threads = 2)]
async fn main() {
    // `cargo test` and `cargo bench -- --list` run benchmarks too, to see that they start.
    if std::env::args().any(|arg| arg == "--test" || arg == "--list") {
        return;
    }
    let server = Server::start();
    let pool = pool(&server.url()).await;
    if asked_for("outbox") {
        outbox::report(&pool).await;
    }
    if asked_for("relay") {
        relay::report(&pool, &amqp()).await;
    }
    if asked_for("inbox") {
        inbox::report(&pool, &amqp()).await;
    }
    if asked_for("backlog") {
        backlog::report(&pool).await;
    }
}

async fn pool(url: &str) -> PgPool {
    let pool = PgPoolOptions::new().max_connections(30).connect(url).await;
    let pool = pool.expect("the server answers");
    Outbox::migrate(&pool).await.expect("a table");
    Inbox::migrate(&pool).await.expect("a table");
    let tables =
        "CREATE TABLE plain (id text NOT NULL, event_type text NOT NULL, body bytea NOT NULL);
        CREATE TABLE invoices (order_id bigint NOT NULL)";
    sqlx::raw_sql(tables).execute(&pool).await.expect("tables");
    pool
}

fn amqp() -> String {
    std::env::var("AMQP_URL").unwrap_or_else(|_| "amqp://guest:guest@127.0.0.1:5672".to_owned())
}

/// Whether this part is wanted: all are, unless some are named on the command line.
fn asked_for(part: &str) -> bool {
    let mut named = std::env::args()
        .skip(1)
        .filter(|arg| !arg.starts_with("--"))
        .peekable();
    named.peek().is_none() || named.any(|name| name == part)
}

fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
