//! A write with the guarantee, beside the same write without it.

use std::time::Instant;

use axum::Router;
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions, SqliteSynchronous};

use super::{
    median,
    service::{self, fresh_key, request, send},
};

const ROUNDS: usize = 41;
/// Requests of one way in one round, for each that is in flight.
const REQUESTS: usize = 25;

pub(crate) async fn on_postgres(url: &str) {
    let (app, ..) = service::postgres(url).await;
    let mut ratios = Vec::new();
    for round in 0..=ROUNDS {
        let by_hand = measure(&app, "/by_hand", 1).await;
        let within = measure(&app, "/within", 1).await;
        if round > 0 {
            ratios.push(within / by_hand);
        }
    }
    println!("RATIO tx_vs_by_hand {:.2}", median(&mut ratios));
    for in_flight in [1, 8] {
        let [within, leased] = compare(&app, "/bare", ["/within", "/leased"], in_flight).await;
        println!("RATIO tx_vs_bare_c{in_flight} {within:.2}");
        println!("RATIO leased_vs_bare_c{in_flight} {leased:.2}");
        let [orm] = compare(&app, "/orm_bare", ["/orm_within"], in_flight).await;
        println!("RATIO sea_orm_tx_vs_bare_c{in_flight} {orm:.2}");
    }
}

pub(crate) async fn on_sqlite() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = SqliteConnectOptions::new()
        .filename(dir.path().join("bench.db"))
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal)
        .synchronous(SqliteSynchronous::Normal);
    let pool = SqlitePoolOptions::new()
        .max_connections(4)
        .connect_with(options)
        .await;
    let app = service::sqlite(pool.expect("a database")).await;
    let [within] = compare(&app, "/bare", ["/within"], 1).await;
    println!("RATIO sqlite_tx_vs_bare {within:.2}");
    let [orm] = compare(&app, "/orm_bare", ["/orm_within"], 1).await;
    println!("RATIO sqlite_sea_orm_tx_vs_bare {orm:.2}");
}

/// The time of each way over that of the baseline: the median of the rounds.
async fn compare<const N: usize>(
    app: &Router,
    baseline: &'static str,
    ways: [&'static str; N],
    in_flight: usize,
) -> [f64; N] {
    let mut ratios = [(); N].map(|()| Vec::new());
    for round in 0..=ROUNDS {
        let bare = measure(app, baseline, in_flight).await;
        for (way, ratios) in ways.iter().zip(&mut ratios) {
            let ratio = measure(app, way, in_flight).await / bare;
            // The first round warms up.
            if round > 0 {
                ratios.push(ratio);
            }
        }
    }
    ratios.map(|mut ratios| median(&mut ratios))
}

async fn measure(app: &Router, path: &'static str, in_flight: usize) -> f64 {
    let start = Instant::now();
    let tasks: Vec<_> = (0..in_flight)
        .map(|_| {
            let app = app.clone();
            tokio::task::spawn(async move {
                for _ in 0..REQUESTS {
                    send(&app, request(path, fresh_key())).await;
                }
            })
        })
        .collect();
    for task in tasks {
        task.await.expect("the driver does not panic");
    }
    start.elapsed().as_secs_f64()
}
