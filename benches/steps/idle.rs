//! What a service without requests and without due journals sends to its store in a minute.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use idempotent_runtime::Settings;
use sqlx::sqlite::SqlitePoolOptions;
use tokio::time::sleep;

use super::{
    backend::{Backend, proxied_postgres, proxied_redis},
    postgres_server, redis_server,
    service::Service,
};

/// The first commands open connections and prepare statements.
const WARM_UP: Duration = Duration::from_secs(7);

pub(crate) async fn report() {
    measure(
        "no_worker",
        &Settings::default().workflows(|workflows| workflows.worker_concurrency(0)),
    )
    .await;
    measure("worker", &Settings::default()).await;
}

async fn measure(variant: &str, settings: &Settings) {
    let redis = redis_server::Server::start();
    let (to_redis, redis_store) = proxied_redis(&redis).await;
    let client = redis::Client::open(redis.url()).expect("a valid URL");
    let mut counters = client.get_connection().expect("a connection");
    let postgres = postgres_server::Server::start();
    let (to_postgres, postgres_store) = proxied_postgres(&postgres).await;
    let sqlite_commands = Arc::default();
    let sqlite = Backend::on_sqlite(counting_pool(Arc::clone(&sqlite_commands))).await;
    let stores = [redis_store, postgres_store, sqlite.store()];
    let services = stores.map(|store| Service::with(store, settings.clone()));

    sleep(WARM_UP).await;
    let redis_commands = commands_of(&mut counters);
    to_redis.take_counts();
    to_postgres.take_counts();
    sqlite_commands.store(0, Ordering::Relaxed);
    sleep(Duration::from_mins(1)).await;

    let print = |unit: &str, store: &str, count: u32| {
        println!("{unit} {store}_idle/{variant} {count}");
    };
    print(
        "COMMANDS",
        "sqlite",
        sqlite_commands.load(Ordering::Relaxed),
    );
    // One of the commands has read the counter.
    print(
        "COMMANDS",
        "redis",
        commands_of(&mut counters) - redis_commands - 1,
    );
    print("BYTES", "redis", to_redis.take_counts().bytes);
    let counts = to_postgres.take_counts();
    print("COMMANDS", "postgres", counts.round_trips);
    print("PINGS", "postgres", counts.pings);
    print("BYTES", "postgres", counts.bytes);
    for service in services {
        let drained = service.runtime.drain(Duration::from_secs(5)).await;
        drained.expect("no attempt is running");
    }
}

/// Each command of the store takes a connection from the pool, and gives it back.
fn counting_pool(commands: Arc<AtomicU32>) -> SqlitePoolOptions {
    SqlitePoolOptions::new().after_release(move |_, _| {
        commands.fetch_add(1, Ordering::Relaxed);
        Box::pin(async { Ok(true) })
    })
}

/// Includes the commands that scripts run.
fn commands_of(redis: &mut redis::Connection) -> u32 {
    let info = redis::cmd("INFO")
        .arg("stats")
        .query::<redis::InfoDict>(redis);
    let commands = info.expect("counters").get("total_commands_processed");
    commands.expect("a number")
}
