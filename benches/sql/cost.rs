//! A write with the guarantee, compared with the same write without it.

use std::time::Instant;

use axum::Router;

use super::{
    service::{self, fresh_key, request, send},
    stats,
};

const ROUNDS: usize = 41;
/// Requests of one variant in one round, per client.
const REQUESTS: usize = 25;

#[derive(Clone, Copy)]
struct Variant {
    name: &'static str,
    path: &'static str,
}

impl Variant {
    const fn new(name: &'static str, path: &'static str) -> Self {
        Self { name, path }
    }
}

const BARE: Variant = Variant::new("bare", "/bare");
const BARE_AGAIN: Variant = Variant::new("bare_again", "/bare");
const BY_HAND: Variant = Variant::new("by_hand", "/by_hand");
const LEASED: Variant = Variant::new("leased", "/leased");
const TRANSACTION: Variant = Variant::new("transaction", "/transactional");
const RPC: Variant = Variant::new("rpc", "/rpc");
const SEA_ORM: [Variant; 2] = [
    Variant::new("bare", "/orm_bare"),
    Variant::new("transaction", "/orm_transactional"),
];

pub(crate) async fn on_postgres(url: &str) {
    let app = service::postgres(url).await.app;
    compare("same_statements", &app, &[BY_HAND, TRANSACTION], 1).await;
    for in_flight in [1, 8] {
        let variants = [BARE, BARE_AGAIN, TRANSACTION, LEASED];
        compare("postgres", &app, &variants, in_flight).await;
        compare("postgres_rpc", &app, &[TRANSACTION, RPC], in_flight).await;
        compare("postgres_sea_orm", &app, &SEA_ORM, in_flight).await;
    }
}

pub(crate) async fn on_sqlite() {
    let (_directory, pool) = service::sqlite_file().await;
    let app = service::sqlite(pool).await;
    compare("sqlite", &app, &[BARE, BARE_AGAIN, TRANSACTION], 1).await;
    compare("sqlite_rpc", &app, &[TRANSACTION, RPC], 1).await;
    compare("sqlite_sea_orm", &app, &SEA_ORM, 1).await;
}

/// The first variant is the baseline.
async fn compare(group: &str, app: &Router, variants: &[Variant], in_flight: usize) {
    let mut times = vec![Vec::new(); variants.len()];
    for round in 0..=ROUNDS {
        for index in stats::shuffled(variants.len(), round) {
            let time = measure(app, variants[index].path, in_flight).await;
            // The first round warms up.
            if round > 0 {
                times[index].push(time);
            }
        }
    }
    let names: Vec<_> = variants.iter().map(|variant| variant.name).collect();
    stats::print_comparison(&format!("{group}_c{in_flight}"), &names, &times);
}

/// Returns the seconds per request.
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
    start.elapsed().as_secs_f64() / (in_flight * REQUESTS) as f64
}
