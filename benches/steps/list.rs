//! The time to list open journals, among few and among many records.
//!
//! Each size has a server or a file of its own, so that the two measurements can take turns. The
//! records are written in bulk, and have no valid content.

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::http::StatusCode;
use idempotent_runtime::{
    MemoryStore,
    operator::JournalFilter,
    store::{Entry, Fingerprint, Record, StorageKey, Store as _, Token},
};
use sha2::{Digest as _, Sha256};
use sqlx::PgPool;

use super::{
    postgres_server, redis_server,
    service::{NAMESPACE, Service, sqlite_pool},
    stats,
};

const JOURNALS: usize = 100;
const FEW: i64 = 1_000;
const MANY: i64 = 1_000_000;
const ROUNDS: usize = 201;

pub(crate) async fn report() {
    compare("memory", [in_memory(FEW).await, in_memory(MANY).await]).await;

    let directory = tempfile::tempdir().expect("a directory");
    let few = on_sqlite(&directory.path().join("few.db"), FEW).await;
    let many = on_sqlite(&directory.path().join("many.db"), MANY).await;
    compare("sqlite", [few, many]).await;

    let servers = [(); 2].map(|()| redis_server::Server::start());
    let few = on_redis(&servers[0].url(), FEW).await;
    let many = on_redis(&servers[1].url(), MANY).await;
    compare("redis", [few, many]).await;
    drop(servers);

    let servers = [(); 2].map(|()| postgres_server::Server::start());
    let few = on_postgres(&servers[0].url(), FEW).await;
    let many = on_postgres(&servers[1].url(), MANY).await;
    compare("postgres", [few, many]).await;
}

async fn compare(store: &str, services: [Service; 2]) {
    for service in &services {
        for key in 0..JOURNALS {
            assert_eq!(service.send("/failing", key).await.status(), 502);
        }
    }
    let mut times = [Vec::new(), Vec::new()];
    for _ in 0..ROUNDS {
        for (service, times) in services.iter().zip(&mut times) {
            let start = Instant::now();
            let page = service.runtime.journals(&JournalFilter::new()).await;
            times.push(start.elapsed().as_secs_f64());
            assert_eq!(page.expect("a page").journals.len(), JOURNALS);
        }
    }
    stats::print_comparison(&format!("{store}_list"), &["1k", "1m"], &times);
}

async fn in_memory(records: i64) -> Service {
    let store = MemoryStore::new().max_bytes(8 << 30);
    let fingerprint = Fingerprint::from_parts(1, [7; 32]);
    let record = Arc::new(Record::new(fingerprint, StatusCode::OK, [], None));
    for number in 0..records {
        let key = StorageKey::from_bytes(Sha256::digest(number.to_be_bytes()).into());
        let entry = Entry::Record {
            token: Token::unique(),
            record: Arc::clone(&record),
        };
        let written = store.put(&key, entry, Duration::from_hours(24)).await;
        written.expect("the store has room");
    }
    Service::new(store)
}

async fn on_sqlite(path: &Path, records: i64) -> Service {
    const FILL: &str = include_str!("fill_sqlite.sql");
    let pool = sqlite_pool(path).await;
    let service = Service::on_sqlite(pool.clone()).await;
    let fill = sqlx::query(FILL).bind(NAMESPACE).bind(records);
    fill.execute(&pool).await.expect("rows");
    service
}

async fn on_redis(url: &str, records: i64) -> Service {
    const FILL: &str = include_str!("fill_redis.lua");
    // A blocking connection has no response timeout, and the script takes seconds.
    let mut client = redis::Client::open(url).expect("a valid URL");
    let mut fill = redis::cmd("EVAL");
    fill.arg(FILL).arg(0).arg(NAMESPACE).arg(records);
    fill.exec(&mut client).expect("keys");
    Service::on_redis(url).await
}

async fn on_postgres(url: &str, records: i64) -> Service {
    const FILL: &str = include_str!("fill_postgres.sql");
    let pool = PgPool::connect(url).await.expect("the server answers");
    let service = Service::on_postgres(pool.clone()).await;
    let fill = sqlx::query(FILL).bind(NAMESPACE).bind(records);
    fill.execute(&pool).await.expect("rows");
    let vacuum = sqlx::raw_sql("VACUUM ANALYZE idempotency_records");
    vacuum.execute(&pool).await.expect("statistics");
    service
}
