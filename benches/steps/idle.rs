//! What a replica without requests and without due journals costs in a minute, beside no waiting
//! journal, beside one and beside many.
//!
//! Each replica is a process of its own, so that its memory can be measured.

use std::{
    env, fs,
    path::Path,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use idempotent_runtime::store::{
    Entry, Put, Store,
    unstable::{JournalEntry, JournalList, ListPosition},
};
use sqlx::{Executor as _, sqlite::SqlitePoolOptions};
use tokio::time::sleep;

use super::{
    backend::{
        Backend, Location, proxied_postgres, proxied_redis, sqlite_pool, sqlite_store, storage_key,
    },
    service::{CLIENTS, Checkout, Service},
};

/// The environment variable that makes this program a replica: `<variant> <store> <address>`.
pub(crate) const REPLICA: &str = "IDLE_REPLICA";
/// The first commands open connections and prepare statements.
const WARM_UP: Duration = Duration::from_secs(37);
/// The names of the variants, and their waiting journals.
const VARIANTS: [(&str, usize); 4] = [
    ("no_worker", 0),
    ("worker", 0),
    ("1_waiting", 1),
    ("100k_waiting", 100_000),
];

pub(crate) async fn report() {
    let journal = waiting_journal().await;
    let mut backends = Vec::new();
    for store in ["sqlite", "sqlite_small_cache", "redis", "postgres"] {
        for (variant, journals) in VARIANTS {
            let backend = Backend::start(store.trim_end_matches("_small_cache")).await;
            fill(&backend, &journal, journals).await;
            backends.push((format!("{variant} {store} {}", address(&backend)), backend));
        }
    }
    let replicas = backends.iter().map(|(replica, _)| {
        let mut command = Command::new(env::current_exe().expect("a path"));
        command.env(REPLICA, replica).spawn().expect("a process")
    });
    for mut replica in replicas.collect::<Vec<_>>() {
        assert!(replica.wait().expect("an exit status").success());
    }
}

/// Returns the journal that the first check of a wait has left, with its next check in an hour.
async fn waiting_journal() -> JournalEntry {
    let store = Backend::start("memory").await.store();
    let service = Service::of::<Checkout>(Arc::clone(&store), CLIENTS);
    service.start("order", Checkout { order: 0 }).await;
    service.wait_for_checks(1).await;
    service.stop().await;
    let journals = store.journals().expect("a store with journals");
    let listed = journals
        .list(JournalList::Open, ListPosition::START, 1)
        .await;
    let (_, mut journal) = listed.expect("a list").remove(0);
    journal.opened_at = None;
    journal.schedule.as_mut().expect("a schedule").due_in = Some(Duration::from_hours(1));
    journal
}

async fn fill(backend: &Backend, journal: &JournalEntry, copies: usize) {
    let store = backend.store();
    stream::iter(0..copies)
        .for_each_concurrent(64, async |number| {
            let copy = Entry::Journal(Box::new(journal.clone()));
            let written = store.put(&storage_key(number), copy, Duration::MAX).await;
            assert!(matches!(written, Ok(Put::Written { .. })), "{written:?}");
        })
        .await;
    backend.vacuum().await;
}

fn address(backend: &Backend) -> String {
    match &backend.location {
        Location::Memory => unreachable!("another process cannot reach the memory store"),
        Location::Sqlite { directory, .. } => directory.path().display().to_string(),
        Location::Redis(server) => server.port().to_string(),
        Location::Postgres { server, .. } => server.url(),
    }
}

/// `replica` is the value of [`REPLICA`].
pub(crate) async fn run_replica(replica: &str) {
    let [variant, store, address] = replica.splitn(3, ' ').collect::<Vec<_>>()[..] else {
        unreachable!("`{replica}` has fewer than three fields");
    };
    let name = &format!("{store}_idle/{variant}");
    let print = |unit: &str, count: u32| println!("{unit} {name} {count}");
    match store {
        "sqlite" | "sqlite_small_cache" => {
            let commands = Arc::default();
            let mut options = counting_pool(Arc::clone(&commands));
            if store == "sqlite_small_cache" {
                options = with_small_cache(options);
            }
            let pool = sqlite_pool(options, Path::new(address)).await;
            let take_counts = || commands.swap(0, Ordering::Relaxed);
            print(
                "COMMANDS",
                idle(sqlite_store(pool).await, name, take_counts).await,
            );
        }
        "redis" => {
            let (proxy, store) = proxied_redis(address.parse().expect("a port")).await;
            let client = redis::Client::open(format!("redis://127.0.0.1:{address}"));
            let counters = client.expect("a valid URL").get_connection();
            let mut counters = counters.expect("a connection");
            let take_counts = || (take_commands(&mut counters), proxy.take_counts());
            let ((sent, executed), counts) = idle(store, name, take_counts).await;
            print("COMMANDS", sent);
            print("EXECUTED", executed);
            print("BYTES", counts.bytes);
        }
        _ => {
            let (proxy, store) = proxied_postgres(address).await;
            let counts = idle(store, name, || proxy.take_counts()).await;
            print("COMMANDS", counts.round_trips);
            print("PINGS", counts.pings);
            print("BYTES", counts.bytes);
        }
    }
}

/// Runs a service, prints its memory, and returns the counts of one minute.
async fn idle<T>(store: Arc<dyn Store>, name: &str, mut take_counts: impl FnMut() -> T) -> T {
    let concurrency = if name.ends_with("no_worker") {
        0
    } else {
        CLIENTS
    };
    let service = Service::of::<Checkout>(store, concurrency);
    sleep(WARM_UP).await;
    take_counts();
    sleep(Duration::from_mins(1)).await;
    assert_eq!(service.provider.checks.load(Ordering::SeqCst), 0);
    println!("MEMORY_KIB {name} {}", anonymous_memory_kib());
    take_counts()
}

/// Each command of the store takes a connection from the pool, and gives it back.
fn counting_pool(commands: Arc<AtomicU32>) -> SqlitePoolOptions {
    SqlitePoolOptions::new().after_release(move |_, _| {
        commands.fetch_add(1, Ordering::Relaxed);
        Box::pin(async { Ok(true) })
    })
}

/// Limits the page cache to 64 KiB, which shows how much of the memory is only this cache.
fn with_small_cache(options: SqlitePoolOptions) -> SqlitePoolOptions {
    options.after_connect(|connection, _| {
        Box::pin(async {
            connection
                .execute("PRAGMA cache_size = -64")
                .await
                .map(drop)
        })
    })
}

/// Returns how many commands the replica has sent since the last call, and how many the server has
/// executed, which includes those inside scripts.
fn take_commands(redis: &mut redis::Connection) -> (u32, u32) {
    let info = redis::cmd("INFO")
        .arg("commandstats")
        .query::<String>(redis);
    let reset = redis::cmd("CONFIG").arg("RESETSTAT").exec(redis);
    reset.expect("the counters are reset");
    let (mut sent, mut executed) = (0, 0);
    for line in info.expect("counters").lines() {
        let Some((command, values)) = line.split_once(":calls=") else {
            continue;
        };
        let calls = values
            .split(',')
            .next()
            .and_then(|calls| calls.parse::<u32>().ok());
        let calls = calls.expect("a number");
        match command.trim_start_matches("cmdstat_") {
            "config|resetstat" => continue,
            // An idle replica sends these commands only inside scripts.
            "time" | "zrange" | "zlexcount" => {}
            _ => sent += calls,
        }
        executed += calls;
    }
    (sent, executed)
}

/// The resident heap and stacks of this process.
fn anonymous_memory_kib() -> u32 {
    let status = fs::read_to_string("/proc/self/status").expect("Linux");
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"));
    let kib = line.and_then(|line| line.trim_end_matches("kB").trim().parse().ok());
    kib.expect("a number")
}
