//! The four stores. Each value has a server or a file of its own.

use std::{path::Path, sync::Arc};

use idempotent_runtime::{
    MemoryStore, PostgresStore, SqliteStore,
    store::{RedisOptions, StorageKey, Store},
};
use sha2::{Digest as _, Sha256};
use sqlx::{
    PgPool, SqlitePool,
    postgres::PgConnectOptions,
    sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions, SqliteSynchronous},
};
use tempfile::TempDir;

use super::{postgres_server, proxy::Proxy, redis_server};

pub(crate) const NAMESPACE: &str = "bench";
pub(crate) const STORES: [&str; 4] = ["memory", "sqlite", "redis", "postgres"];

pub(crate) struct Backend {
    store: Arc<dyn Store>,
    pub(crate) location: Location,
}

pub(crate) enum Location {
    Memory,
    Sqlite {
        pool: SqlitePool,
        directory: TempDir,
    },
    Redis(redis_server::Server),
    Postgres {
        pool: PgPool,
        server: postgres_server::Server,
    },
}

impl Backend {
    /// `name` is one of [`STORES`].
    pub(crate) async fn start(name: &str) -> Self {
        let (store, location): (Arc<dyn Store>, _) = match name {
            "memory" => (
                Arc::new(
                    MemoryStore::new()
                        .try_max_bytes(8 << 30)
                        .expect("a valid limit"),
                ),
                Location::Memory,
            ),
            "sqlite" => {
                let directory = tempfile::tempdir().expect("a directory");
                let pool = sqlite_pool(SqlitePoolOptions::new(), directory.path()).await;
                (
                    sqlite_store(pool.clone()).await,
                    Location::Sqlite { pool, directory },
                )
            }
            "redis" => {
                let server = redis_server::Server::start();
                (redis_store(&server.url()).await, Location::Redis(server))
            }
            "postgres" => {
                let server = postgres_server::Server::start();
                let pool = PgPool::connect(&server.url()).await.expect("a database");
                let store = postgres_store(pool.clone()).await;
                let location = Location::Postgres { pool, server };
                (store, location)
            }
            _ => unreachable!("there is no store `{name}`"),
        };
        Self { store, location }
    }

    pub(crate) fn store(&self) -> Arc<dyn Store> {
        Arc::clone(&self.store)
    }

    /// Does now what PostgreSQL would do some time after many writes.
    pub(crate) async fn vacuum(&self) {
        if let Location::Postgres { pool, .. } = &self.location {
            let vacuum = sqlx::raw_sql("VACUUM ANALYZE idempotency_records");
            vacuum.execute(pool).await.expect("statistics");
        }
    }
}

/// Writes do not wait for the disk.
pub(crate) async fn sqlite_pool(pool: SqlitePoolOptions, directory: &Path) -> SqlitePool {
    let options = SqliteConnectOptions::new()
        .filename(directory.join("bench.db"))
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal)
        .synchronous(SqliteSynchronous::Off);
    pool.connect_with(options).await.expect("a database")
}

pub(crate) async fn sqlite_store(pool: SqlitePool) -> Arc<dyn Store> {
    SqliteStore::migrate(&pool).await.expect("a table");
    Arc::new(SqliteStore::new(pool, NAMESPACE).await.expect("a store"))
}

pub(crate) async fn redis_store(url: &str) -> Arc<dyn Store> {
    Arc::new(
        RedisOptions::new()
            .assume_durable()
            .connect(url, NAMESPACE)
            .await
            .expect("a store"),
    )
}

pub(crate) async fn postgres_store(pool: PgPool) -> Arc<dyn Store> {
    PostgresStore::migrate(&pool).await.expect("a table");
    Arc::new(PostgresStore::new(pool, NAMESPACE).await.expect("a store"))
}

pub(crate) fn storage_key(number: usize) -> StorageKey {
    StorageKey::from_bytes(Sha256::digest(number.to_be_bytes()).into())
}

/// Returns a proxy, and a store that reaches the server through it.
pub(crate) async fn proxied_redis(port: u16) -> (Proxy, Arc<dyn Store>) {
    let proxy = Proxy::start(port).await;
    let store = redis_store(&format!("redis://127.0.0.1:{}", proxy.port)).await;
    (proxy, store)
}

/// Returns a proxy, and a store that reaches the server through it.
pub(crate) async fn proxied_postgres(url: &str) -> (Proxy, Arc<dyn Store>) {
    let options: PgConnectOptions = url.parse().expect("a valid URL");
    let proxy = Proxy::start(options.get_port()).await;
    let pool = PgPool::connect_with(options.port(proxy.port)).await;
    (proxy, postgres_store(pool.expect("a database")).await)
}
