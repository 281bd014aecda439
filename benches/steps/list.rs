//! The time to list open journals, among few and among many records.
//!
//! Each size has a server or a file of its own, so that the two measurements can take turns. The
//! records are written in bulk, and have no valid content.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use axum::http::StatusCode;
use idempotent_runtime::{
    operator::JournalFilter,
    store::{Entry, Fingerprint, Record, Store, Token},
};

use super::{
    backend::{Backend, Location, NAMESPACE, STORES, storage_key},
    service::Service,
    stats,
};

const JOURNALS: usize = 100;
const FEW: usize = 1_000;
const MANY: usize = 1_000_000;
const ROUNDS: usize = 201;

pub(crate) async fn report() {
    for store in STORES {
        let (few, many) = (Backend::start(store).await, Backend::start(store).await);
        compare(store, [fill(&few, FEW).await, fill(&many, MANY).await]).await;
    }
}

async fn compare(store: &str, services: [Service; 2]) {
    let mut times = [Vec::new(), Vec::new()];
    for _ in 0..ROUNDS {
        for (service, times) in services.iter().zip(&mut times) {
            let start = Instant::now();
            let page = service
                .runtime
                .operator()
                .journals(&JournalFilter::new())
                .await;
            times.push(start.elapsed().as_secs_f64());
            assert_eq!(page.expect("a page").journals.len(), JOURNALS);
        }
    }
    stats::print_comparison(&format!("{store}_list"), &["1k", "1m"], &times);
}

async fn fill(backend: &Backend, records: usize) -> Service {
    let rows = i64::try_from(records).expect("a small number");
    match &backend.location {
        Location::Memory => put_records(&backend.store(), records).await,
        Location::Sqlite { pool, .. } => {
            let fill = sqlx::query(include_str!("fill_sqlite.sql"));
            let fill = fill.bind(NAMESPACE).bind(rows);
            fill.execute(pool).await.expect("rows");
        }
        Location::Redis(server) => {
            // A blocking connection has no response timeout, and the script takes seconds.
            let mut client = redis::Client::open(server.url()).expect("a valid URL");
            let mut fill = redis::cmd("EVAL");
            fill.arg(include_str!("fill_redis.lua")).arg(0);
            fill.arg(NAMESPACE).arg(records);
            fill.exec(&mut client).expect("keys");
        }
        Location::Postgres { pool, .. } => {
            let fill = sqlx::query(include_str!("fill_postgres.sql"));
            let fill = fill.bind(NAMESPACE).bind(rows);
            fill.execute(pool).await.expect("rows");
        }
    }
    backend.vacuum().await;
    let service = Service::new(backend.store());
    service.open_journals(JOURNALS).await;
    service
}

async fn put_records(store: &impl Store, records: usize) {
    let fingerprint = Fingerprint::from_parts(1, [7; 32]);
    let record = Arc::new(Record::new(fingerprint, StatusCode::OK, [], None));
    for key in (0..records).map(storage_key) {
        let entry = Entry::Record {
            token: Token::unique(),
            record: Arc::clone(&record),
        };
        let written = store.put(&key, entry, Duration::from_hours(24)).await;
        written.expect("the store has room");
    }
}
