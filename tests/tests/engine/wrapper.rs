//! A wrapper with only `get`, `put`, `remove` and `inner` keeps all that its inner store can do.

use std::{sync::Arc, time::Duration};

use axum::{Extension, Router, extract::State, routing::post};
use futures_util::FutureExt as _;
use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, MemoryStore, SqliteStore, Tx, async_trait, idempotent,
    store::{self, Claim, Entry, Put, StorageKey, Store, StoreError, StoreErrorKind, Token},
    workflow::{Steps, Workflow},
};
use idempotent_tests::{
    http::{Runs, keyed, send},
    sqlite::SqliteFile,
    store::{claim, key},
};
use serde::{Deserialize, Serialize};
use sqlx::{Executor as _, Sqlite};
use tokio::time::sleep;
use tower_http::catch_panic::CatchPanicLayer;

use crate::millis;

/// Awaits before each command.
struct Wrapper<S>(S);

#[async_trait]
impl<S: Store> Store for Wrapper<S> {
    async fn get(&self, key: &StorageKey) -> store::Result<Option<Entry>> {
        sleep(millis(1)).await;
        self.0.get(key).await
    }

    async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> store::Result<Put> {
        sleep(millis(1)).await;
        self.0.put(key, entry, lifetime).await
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> store::Result<Option<Entry>> {
        sleep(millis(1)).await;
        self.0.remove(key, token).await
    }

    fn inner(&self) -> Option<&dyn Store> {
        Some(&self.0)
    }
}

/// The store in one wrapper, in two, and in two with an `Arc<dyn Store>` between them.
fn wrapped(store: impl Store + Clone) -> [Arc<dyn Store>; 3] {
    let erased: Arc<dyn Store> = Arc::new(Wrapper(store.clone()));
    [
        Arc::clone(&erased),
        Arc::new(Wrapper(Wrapper(store))),
        Arc::new(Wrapper(erased)),
    ]
}

/// Each optional method answers differently from its default.
#[derive(Clone)]
struct StubStore;

#[async_trait]
impl Store for StubStore {
    async fn get(&self, _: &StorageKey) -> store::Result<Option<Entry>> {
        Ok(None)
    }

    async fn put(&self, _: &StorageKey, _: Entry, _: Duration) -> store::Result<Put> {
        Ok(Put::Written { replaced: None })
    }

    async fn remove(&self, _: &StorageKey, _: Token) -> store::Result<Option<Entry>> {
        Ok(None)
    }

    async fn put_renewal(&self, _: &StorageKey, _: Claim) -> store::Result<Put> {
        Ok(Put::Locked)
    }

    async fn changed(&self, _: &StorageKey) {}

    async fn probe(&self) -> store::Result<()> {
        Err(StoreError::busy("the test wants it"))
    }

    async fn purge(&self) -> store::Result<u64> {
        Ok(7)
    }

    fn is_in_process(&self) -> bool {
        true
    }

    fn timeout(&self) -> Duration {
        millis(700)
    }
}

#[tokio::test(start_paused = true)]
async fn the_inner_store_answers_each_optional_method() {
    for store in wrapped(StubStore) {
        let renewed = store.put_renewal(&key(1), claim(Token::unique())).await;
        assert_eq!(renewed.unwrap(), Put::Locked);
        assert_eq!(store.changed(&key(1)).now_or_never(), Some(()));
        let probed = store.probe().await;
        assert_eq!(probed.unwrap_err().kind(), StoreErrorKind::Busy);
        assert_eq!(store.purge().await.unwrap(), 7);
        assert!(store.is_in_process());
        assert_eq!(store.timeout(), millis(700));
    }
}

const INSERT: &str = "INSERT INTO orders DEFAULT VALUES";

#[derive(Serialize, Deserialize)]
struct Order;

impl Workflow for Order {
    const NAME: &str = "order";
    type State = ();
    type Response = ();

    async fn run(self, (): &(), steps: &mut Steps) -> Result<(), BoxError> {
        let insert =
            async |tx: &mut Tx<Sqlite>| sqlx::query(INSERT).execute(&mut **tx).await.map(drop);
        Ok(steps.transaction("insert", &(), insert).await?)
    }
}

#[idempotent(workflow)]
async fn in_workflow() -> Order {
    Order
}

#[idempotent(transaction)]
async fn in_transaction(mut tx: Tx<Sqlite>) {
    sqlx::query(INSERT).execute(&mut *tx).await.unwrap();
}

#[tokio::test]
async fn transactions_and_workflows_commit_once_in_the_inner_store() {
    let file = SqliteFile::new();
    let pool = file.pool();
    SqliteStore::migrate(&pool).await.unwrap();
    pool.execute("CREATE TABLE orders (item)").await.unwrap();
    let store = SqliteStore::new(pool.clone(), "tests").await.unwrap();

    for (store, key) in wrapped(store).into_iter().zip(["a", "b", "c"]) {
        let builder = IdempotencyRuntime::builder(Caller::shared()).store(store);
        let runtime = builder.workflow::<Order>(()).build().unwrap();
        let app = Router::new()
            .route("/transaction", post(in_transaction))
            .route("/workflow", post(in_workflow))
            .layer(Extension(runtime));
        for path in ["/transaction", "/workflow"] {
            send(&app, keyed(path, key, "")).await.assert_fresh(200);
            send(&app, keyed(path, key, "")).await.assert_replayed(200);
        }
    }
    let count = sqlx::query_scalar("SELECT count(*) FROM orders");
    let orders: i64 = count.fetch_one(&pool).await.unwrap();
    assert_eq!(orders, 6);
}

#[idempotent]
async fn panics_once(State(runs): State<Runs>) {
    assert!(runs.add() > 1, "the test wants it");
}

#[tokio::test(start_paused = true)]
async fn a_panic_frees_the_key_in_a_wrapped_memory_store() {
    for (store, key) in wrapped(MemoryStore::new()).into_iter().zip(["a", "b", "c"]) {
        let builder = IdempotencyRuntime::builder(Caller::shared()).store(store);
        let app = Router::new()
            .route("/", post(panics_once))
            .with_state(Runs::default())
            .layer(CatchPanicLayer::new())
            .layer(Extension(builder.build().unwrap()));
        send(&app, keyed("/", key, "")).await.assert_fresh(500);
        send(&app, keyed("/", key, "")).await.assert_fresh(200);
        send(&app, keyed("/", key, "")).await.assert_replayed(200);
    }
}
