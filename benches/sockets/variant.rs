//! One HTTP server for each variant. All servers share one pool and one table of orders.

use std::{cell::Cell, net::SocketAddr, path::Path, time::Duration};

use axum::{
    Extension, Router,
    routing::{MethodRouter, post},
    serve::ListenerExt as _,
};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, MemoryStore, OnStoreFailure, PostgresStore, RedisStore,
    RuntimeBuilder, Settings, SqliteStore,
    store::{Encryption, EncryptionKey, Store},
};
use sqlx::{
    PgPool,
    postgres::PgPoolOptions,
    sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions, SqliteSynchronous},
};
use tokio::net::TcpListener;

use super::handler::{Payment, bare, by_hand, guarded, in_own_transaction, pay, transactional};

const POOL_SIZE: u32 = 20;

/// What a second request with the same key does.
#[derive(Clone, Copy)]
pub(crate) enum OnRetry {
    Insert,
    Replay,
}

pub(crate) struct Variant {
    /// Also the item of this variant's orders.
    pub(crate) name: &'static str,
    pub(crate) on_retry: OnRetry,
    pub(crate) address: SocketAddr,
    pub(crate) expected_rows: Cell<i64>,
}

impl Variant {
    pub(crate) async fn verify_rows(&self, pool: &PgPool) {
        let rows: i64 = sqlx::query_scalar("SELECT count(*) FROM orders WHERE item = $1")
            .bind(self.name)
            .fetch_one(pool)
            .await
            .expect("a count");
        assert_eq!(rows, self.expected_rows.get(), "rows of {}", self.name);
        println!("ROWS {} {rows}", self.name);
    }
}

pub(crate) async fn prepare_database(url: &str) -> PgPool {
    let pool = PgPoolOptions::new()
        .min_connections(POOL_SIZE)
        .max_connections(POOL_SIZE)
        .connect(url)
        .await
        .expect("a connection");
    let schema = sqlx::raw_sql(include_str!("schema.sql"));
    schema.execute(&pool).await.expect("tables");
    PostgresStore::migrate(&pool).await.expect("a table");
    pool
}

/// Starts the servers. The first variant is the baseline.
pub(crate) async fn serve_all(pool: &PgPool, redis_url: &str, directory: &Path) -> Vec<Variant> {
    let memory = with_store(post(guarded), MemoryStore::new());
    let store = RedisStore::connect(redis_url, "bench").await;
    let redis = with_store(post(guarded), store.expect("a store"));
    let store = RedisStore::connect(redis_url, "encrypted").await;
    let redis_encrypted = with_encryption(post(guarded), store.expect("a store"));
    let store = sqlite_store(directory).await;
    let sqlite = with_store(post(guarded), store);
    let mut variants = Vec::new();
    for (name, on_retry, route) in [
        ("bare", OnRetry::Insert, post(bare)),
        ("bare_again", OnRetry::Insert, post(bare)),
        ("memory", OnRetry::Replay, memory),
        ("redis", OnRetry::Replay, redis),
        ("redis_encrypted", OnRetry::Replay, redis_encrypted),
        ("sqlite", OnRetry::Replay, sqlite),
    ] {
        variants.push(serve(name, on_retry, route, pool).await);
    }
    variants.extend(serve_on_postgres(pool).await);
    variants
}

/// Starts the servers that keep their keys in PostgreSQL. The last variant is the table by hand.
pub(crate) async fn serve_on_postgres(pool: &PgPool) -> Vec<Variant> {
    let mut variants = Vec::new();
    for (name, route) in [
        ("postgres", post(guarded)),
        ("transaction", post(transactional)),
        ("own_transaction", post(in_own_transaction)),
        ("payment", post(pay)),
    ] {
        let store = PostgresStore::new(pool.clone(), name).await;
        let route = with_store(route, store.expect("a store"));
        variants.push(serve(name, OnRetry::Replay, route, pool).await);
    }
    variants.push(serve("by_hand", OnRetry::Replay, post(by_hand), pool).await);
    variants
}

fn with_store(route: MethodRouter<PgPool>, store: impl Store) -> MethodRouter<PgPool> {
    let runtime = builder(store).build();
    route.layer(Extension(runtime.expect("the settings are valid")))
}

fn with_encryption(route: MethodRouter<PgPool>, store: impl Store) -> MethodRouter<PgPool> {
    let encryption = Encryption::new(EncryptionKey::from_bytes([7; 32]));
    let runtime = builder(store).encryption(encryption).build();
    route.layer(Extension(runtime.expect("the settings are valid")))
}

fn builder(store: impl Store) -> RuntimeBuilder {
    // A request that fails open skips the store, and would make a slow store look fast.
    let settings = Settings::default()
        .on_store_failure(OnStoreFailure::Closed)
        .store_timeout(Duration::from_secs(10))
        // No payment is abandoned, and the polls of a worker would count as round trips.
        .workflows(|workflows| workflows.worker_concurrency(0));
    IdempotencyRuntime::builder(Caller::authorization())
        .settings(settings)
        .store(store)
        .workflow::<Payment>(())
}

async fn sqlite_store(directory: &Path) -> SqliteStore {
    let options = SqliteConnectOptions::new()
        .filename(directory.join("bench.db"))
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal)
        .synchronous(SqliteSynchronous::Normal);
    let pool = SqlitePoolOptions::new()
        .max_connections(4)
        .connect_with(options)
        .await
        .expect("a database");
    SqliteStore::migrate(&pool).await.expect("a table");
    SqliteStore::new(pool, "bench").await.expect("a store")
}

async fn serve(
    name: &'static str,
    on_retry: OnRetry,
    route: MethodRouter<PgPool>,
    pool: &PgPool,
) -> Variant {
    let app = Router::new().route("/orders", route);
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("an address");
    let listener = listener.tap_io(|stream| stream.set_nodelay(true).expect("a socket option"));
    tokio::spawn(axum::serve(listener, app.with_state(pool.clone())).into_future());
    Variant {
        name,
        on_retry,
        address,
        expected_rows: Cell::new(0),
    }
}
