//! Runs a test on one store. Up to three replicas connect to the store, each by connections of its
//! own.

use std::time::Duration;

use futures_util::future::join_all;
use idempotent_runtime::{
    MemoryStore, PostgresStore, RedisStore, SqliteStore,
    lock::InProcessLock,
    store::{LockedStore, Store},
};
use idempotent_tests::{
    postgres::PostgresDatabase, redis::RedisServer, service::Service, sqlite::SqliteFile,
};
use tokio::runtime::Builder;

use crate::faulty_cache::MapCache;

const REPLICAS: usize = 3;

pub(crate) fn memory(test: impl AsyncFnOnce(Service)) {
    without_server(Service::on([MemoryStore::new()]), test);
}

pub(crate) fn leased(test: impl AsyncFnOnce(Service)) {
    without_server(Service::default(), test);
}

pub(crate) fn cache_and_lock(test: impl AsyncFnOnce(Service)) {
    let (cache, lock) = (MapCache::default(), InProcessLock::new());
    let store = |_| LockedStore::new(cache.clone()).lock(lock.clone());
    without_server(Service::on((0..REPLICAS).map(store)), test);
}

/// Uses a paused clock, so the test does not wait.
fn without_server(service: Service, test: impl AsyncFnOnce(Service)) {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build();
    runtime.expect("a runtime").block_on(test(service));
}

pub(crate) fn redis(test: impl AsyncFnOnce(Service)) {
    on_server(async {
        let server = RedisServer::start();
        let url = server.url();
        let store = || RedisStore::connect(&url, "tests");
        on_stores(join_all((0..REPLICAS).map(|_| store())).await, test).await;
    });
}

pub(crate) fn postgres(test: impl AsyncFnOnce(Service)) {
    on_server(async {
        let database = PostgresDatabase::new().await;
        PostgresStore::migrate(&database.pool(1))
            .await
            .expect("a new table");
        let store = || PostgresStore::new(database.pool(3), "tests");
        on_stores(join_all((0..REPLICAS).map(|_| store())).await, test).await;
    });
}

pub(crate) fn sqlite(test: impl AsyncFnOnce(Service)) {
    on_server(async {
        let file = SqliteFile::new();
        SqliteStore::migrate(&file.pool())
            .await
            .expect("a new table");
        let store = || SqliteStore::new(file.pool(), "tests");
        on_stores(join_all((0..REPLICAS).map(|_| store())).await, test).await;
    });
}

fn on_server(test: impl Future<Output = ()>) {
    let runtime = Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    runtime.expect("a runtime").block_on(test);
}

async fn on_stores<S: Store>(
    stores: Vec<Result<S, idempotent_runtime::Error>>,
    test: impl AsyncFnOnce(Service),
) {
    let stores = stores
        .into_iter()
        .map(|store| store.expect("the store can be used"));
    let mut service = Service::on(stores);
    // A busy machine is no outage.
    service.settings = service.settings.store_timeout(Duration::from_secs(1));
    test(service).await;
}
