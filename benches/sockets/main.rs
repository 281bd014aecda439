//! Throughput and latency over TCP of a handler that inserts one row in PostgreSQL.
//!
//! `benches/README.md` describes the method and the variants.
#![expect(
    clippy::cast_precision_loss,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "a benchmark prints, and panics where it cannot measure"
)]

mod client;
mod variant;
mod handler;
#[path = "../common/postgres_server.rs"]
mod postgres_server;
#[path = "../common/proxy.rs"]
mod proxy;
#[path = "../common/redis_server.rs"]
#[expect(dead_code, reason = "this benchmark has no outage")]
mod redis_server;
#[path = "../common/stats.rs"]
mod stats;

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::{runtime::Builder, time::sleep};

use self::{
    client::Client,
    proxy::Proxy,
    variant::{OnRetry, Variant},
};

const CONNECTIONS: [usize; 3] = [1, 16, 64];
const ROUNDS: usize = 15;
/// How long one variant gets requests in one round.
const SAMPLE_DURATION: Duration = Duration::from_millis(300);

/// One variant in one round. Times are in seconds.
struct Sample {
    elapsed: f64,
    latencies: Vec<f64>,
}

fn main() {
    // `cargo test` and `cargo bench -- --list` run benchmarks too, to see that they start.
    if std::env::args().any(|arg| arg == "--test" || arg == "--list") {
        return;
    }
    PrometheusBuilder::new()
        .install_recorder()
        .expect("no recorder is installed yet");
    let postgres = postgres_server::Server::start();
    let redis = redis_server::Server::start();
    let directory = tempfile::tempdir().expect("a directory");
    let servers = Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime");
    let clients = Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");

    let pool = servers.block_on(variant::prepare_database(&postgres.url()));
    let variants = servers.block_on(variant::serve_all(&pool, &redis.url(), directory.path()));
    for connections in CONNECTIONS {
        clients.block_on(compare(&variants, connections));
    }
    for variant in &variants {
        servers.block_on(variant.verify_rows(&pool));
    }

    let options = pool.connect_options().as_ref().clone();
    let (proxy, variants) = servers.block_on(async {
        pool.close().await;
        let proxy = Proxy::start(options.get_port()).await;
        let pool = pool
            .options()
            .clone()
            .connect_with(options.port(proxy.port));
        let pool = pool.await.expect("a connection");
        (proxy, variant::serve_on_postgres(&pool).await)
    });
    for connections in CONNECTIONS {
        for variant in &variants {
            clients.block_on(count_round_trips(variant, connections, &proxy));
        }
    }
}

async fn count_round_trips(variant: &Variant, connections: usize, proxy: &Proxy) {
    // The first requests open connections and prepare statements.
    for _ in 0..3 {
        measure(variant, connections).await;
    }
    let count = async || {
        // The pool pings a connection in the background when it gets it back.
        sleep(Duration::from_millis(100)).await;
        proxy.take_counts()
    };
    count().await;
    let requests = measure(variant, connections).await.latencies.len() as f64;
    let counts = count().await;
    let name = format!("c{connections}/{}", variant.name);
    let all = counts.round_trips + counts.pings;
    println!("RTT {name} {:.2}", f64::from(all) / requests);
    println!("PINGS {name} {:.2}", f64::from(counts.pings) / requests);
}

async fn compare(variants: &[Variant], connections: usize) {
    let mut times = vec![Vec::new(); variants.len()];
    let mut latencies = vec![Vec::<f64>::new(); variants.len()];
    for round in 0..=ROUNDS {
        for index in stats::shuffled(variants.len(), round) {
            let sample = measure(&variants[index], connections).await;
            verify_retry(&variants[index]).await;
            // The first round warms up.
            if round > 0 {
                times[index].push(sample.elapsed / sample.latencies.len() as f64);
                latencies[index].extend(sample.latencies);
            }
        }
    }
    let group = format!("c{connections}");
    let names: Vec<_> = variants.iter().map(|variant| variant.name).collect();
    stats::print_comparison(&group, &names, &times);
    let (by_hand, others) = times.split_last().expect("a variant");
    for (name, times) in names.iter().zip(others) {
        stats::print_ratio(&format!("{group}/by_hand_vs_{name}"), by_hand, times);
    }
    let times_of = |name| &times[names.iter().position(|it| *it == name).expect("a variant")];
    stats::print_ratio(
        &format!("{group}/redis_encrypted_vs_redis"),
        times_of("redis_encrypted"),
        times_of("redis"),
    );
    for ((name, times), latencies) in names.iter().zip(&times).zip(&latencies) {
        let rates = times.iter().copied().map(f64::recip);
        println!("RPS {group}/{name} {}", stats::spread(rates, 0));
        for percent in [50, 99] {
            let millis = stats::percentile(latencies, percent) * 1e3;
            println!("P{percent}_MS {group}/{name} {millis:.2}");
        }
        println!("REQUESTS {group}/{name} {}", latencies.len());
    }
}

async fn measure(variant: &Variant, connections: usize) -> Sample {
    let mut clients = join_all((0..connections).map(|_| Client::connect(variant.address))).await;
    let start = Instant::now();
    let loops = clients
        .iter_mut()
        .map(|client| send_until(start + SAMPLE_DURATION, client, variant));
    let latencies = join_all(loops).await;
    Sample {
        elapsed: start.elapsed().as_secs_f64(),
        latencies: latencies.concat(),
    }
}

/// Sends at least one request, and returns the latencies.
async fn send_until(deadline: Instant, client: &mut Client, variant: &Variant) -> Vec<f64> {
    let mut latencies = Vec::new();
    while latencies.is_empty() || Instant::now() < deadline {
        let key = fresh_key();
        let start = Instant::now();
        client.create_order(variant.name, &key).await;
        latencies.push(start.elapsed().as_secs_f64());
        variant.expected_rows.update(|rows| rows + 1);
    }
    latencies
}

/// The body contains the id of the row, so only a replay has the same body.
async fn verify_retry(variant: &Variant) {
    let mut client = Client::connect(variant.address).await;
    let key = fresh_key();
    let first = client.create_order(variant.name, &key).await;
    let retry = client.create_order(variant.name, &key).await;
    let inserted = match variant.on_retry {
        OnRetry::Insert => 2,
        OnRetry::Replay => {
            assert_eq!(first, retry, "{} did not replay", variant.name);
            1
        }
    };
    variant.expected_rows.update(|rows| rows + inserted);
}

/// The bits are reversed so that the keys scatter over an index, as random UUIDs do.
fn fresh_key() -> String {
    static SENT: AtomicU64 = AtomicU64::new(0);
    let number = SENT.fetch_add(1, Ordering::Relaxed).reverse_bits();
    format!("{number:016x}-0f8fad5b-d9cb-469fa")
}
