//! Stores, and direct access to their entries.

use std::sync::Arc;

use idempotent_runtime::{
    MemoryStore, PostgresStore, SqliteStore,
    store::{Entry, Put, StorageKey, Store, unstable::Swap},
};
use idempotent_tests::{
    postgres::PostgresDatabase,
    redis::{RedisServer, assuming_durable},
    sqlite::SqliteFile,
    store::HOUR,
};
use sqlx::{PgPool, SqlitePool};

pub(crate) type AnyStore = Arc<dyn Store>;

pub(crate) async fn redis(url: &str) -> AnyStore {
    Arc::new(assuming_durable().connect(url, "cache").await.unwrap())
}

pub(crate) async fn postgres(pool: PgPool) -> PostgresStore {
    PostgresStore::migrate(&pool).await.unwrap();
    PostgresStore::new(pool, "orders").await.unwrap()
}

pub(crate) async fn sqlite(pool: SqlitePool) -> SqliteStore {
    SqliteStore::migrate(&pool).await.unwrap();
    SqliteStore::new(pool, "orders").await.unwrap()
}

pub(crate) async fn read(store: &dyn Store, id: StorageKey) -> Entry {
    store.get(&id).await.unwrap().unwrap()
}

/// Writes an entry, whatever is stored.
pub(crate) async fn overwrite(store: &dyn Store, id: StorageKey, entry: Entry) {
    if let Put::Rejected { stored } = store.put(&id, entry.clone(), HOUR).await.unwrap() {
        let journals = store.journals().unwrap();
        let swap = journals.swap(&id, stored.version(), Some(entry), HOUR);
        assert!(matches!(swap.await, Ok(Swap::Written { .. })));
    }
}

/// The body of a record, or the content of a journal.
pub(crate) fn content(entry: &Entry) -> Vec<u8> {
    match entry {
        Entry::Record { record, .. } => record.response().unwrap().body.clone().unwrap().into(),
        Entry::Journal(journal) => journal.content.to_vec(),
        Entry::Claim(_) => panic!("a claim has no content"),
    }
}

/// Runs a test on each store, one after another.
pub(crate) async fn on_each_store(test: impl AsyncFn(AnyStore)) {
    let file = SqliteFile::new();
    let server = RedisServer::start();
    let database = PostgresDatabase::new().await;
    test(Arc::new(MemoryStore::new())).await;
    test(Arc::new(sqlite(file.pool()).await)).await;
    test(redis(&server.url()).await).await;
    test(Arc::new(postgres(database.pool(4)).await)).await;
}
