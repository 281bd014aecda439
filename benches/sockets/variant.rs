//! One HTTP server for each variant. All servers share one pool and one table of orders.

use std::{cell::Cell, net::SocketAddr, path::Path, time::Duration};

use axum::{
    Extension, Router,
    routing::{MethodRouter, post},
    serve::ListenerExt as _,
};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, MemoryStore, OnStoreFailure, PostgresStore, RedisStore, Settings,
    SqliteStore, store::Store,
};
use sqlx::{
    PgPool,
    postgres::PgPoolOptions,
    sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions, SqliteSynchronous},
};
use tokio::net::TcpListener;

use super::handler::{bare, by_hand, guarded, transactional};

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
    let store = sqlite_store(directory).await;
    let sqlite = with_store(post(guarded), store);
    let store = PostgresStore::new(pool.clone(), "leased").await;
    let postgres = with_store(post(guarded), store.expect("a store"));
    let store = PostgresStore::new(pool.clone(), "transaction").await;
    let transaction = with_store(post(transactional), store.expect("a store"));

    let mut variants = Vec::new();
    for (name, on_retry, route) in [
        ("bare", OnRetry::Insert, post(bare)),
        ("bare_again", OnRetry::Insert, post(bare)),
        ("memory", OnRetry::Replay, memory),
        ("redis", OnRetry::Replay, redis),
        ("sqlite", OnRetry::Replay, sqlite),
        ("postgres", OnRetry::Replay, postgres),
        ("transaction", OnRetry::Replay, transaction),
        ("by_hand", OnRetry::Replay, post(by_hand)),
    ] {
        let app = Router::new().route("/orders", route);
        variants.push(Variant {
            name,
            on_retry,
            address: serve(app.with_state(pool.clone())).await,
            expected_rows: Cell::new(0),
        });
    }
    variants
}

fn with_store(route: MethodRouter<PgPool>, store: impl Store) -> MethodRouter<PgPool> {
    // A request that fails open skips the store, and would make a slow store look fast.
    let settings = Settings::default()
        .on_store_failure(OnStoreFailure::Closed)
        .store_timeout(Duration::from_secs(5));
    let runtime = IdempotencyRuntime::builder(Caller::authorization())
        .settings(settings)
        .store(store)
        .build()
        .expect("the settings are valid");
    route.layer(Extension(runtime))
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

async fn serve(app: Router) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("an address");
    let listener = listener.tap_io(|stream| stream.set_nodelay(true).expect("a socket option"));
    tokio::spawn(axum::serve(listener, app).into_future());
    address
}
