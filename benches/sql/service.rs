//! One write in several ways, and the requests for it.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use axum::{
    Extension, Json, Router,
    body::Body,
    extract::{Path, Request, State},
    http::{HeaderMap, StatusCode, header},
    response::Response,
    routing::post,
};
use bytes::Bytes;
use idempotent_runtime::{
    Caller, IdempotencyRuntime, PostgresStore, SqliteStore, Subject, Tx, idempotent,
};
use sea_orm::{DatabaseConnection, TransactionTrait as _};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use sqlx::{
    PgPool, Postgres, Sqlite, SqlitePool,
    postgres::PgPoolOptions,
    sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions, SqliteSynchronous},
};
use tempfile::TempDir;
use tower::ServiceExt as _;

use super::order;

#[derive(Serialize, Deserialize)]
struct Order {
    item: String,
}

const INSERT: &str = "INSERT INTO orders (item) VALUES ($1)";
const ORDERS: &str = "CREATE TABLE IF NOT EXISTS orders (item text NOT NULL)";
const CLAIM: &str = include_str!("../../idempotent-runtime/src/store/sql/postgres/claim.sql");
const RECORD: &str = include_str!("../../idempotent-runtime/src/store/sql/postgres/complete.sql");

macro_rules! handlers {
    ($module:ident, $database:ident, $pool:ident) => {
        mod $module {
            use super::*;

            type Created = (StatusCode, Json<Order>);

            async fn bare(State(pool): State<$pool>, Json(order): Json<Order>) -> Created {
                let mut tx = pool.begin().await.expect("a transaction");
                let insert = sqlx::query(INSERT).bind(&order.item);
                insert.execute(&mut *tx).await.expect("a row");
                tx.commit().await.expect("a commit");
                (StatusCode::CREATED, Json(order))
            }

            #[idempotent]
            async fn leased(pool: State<$pool>, order: Json<Order>) -> Created {
                bare(pool, order).await
            }

            #[idempotent(transaction)]
            async fn transactional(mut tx: Tx<$database>, Json(order): Json<Order>) -> Created {
                let insert = sqlx::query(INSERT).bind(&order.item);
                insert.execute(&mut *tx).await.expect("a row");
                (StatusCode::CREATED, Json(order))
            }

            /// Passes the key and the body to an RPC, as a server of JSON-RPC would.
            async fn rpc(
                Extension(runtime): Extension<IdempotencyRuntime>,
                headers: HeaderMap,
                Json(order): Json<Order>,
            ) -> Created {
                let work = async |order: Order, mut tx: Tx<$database>| {
                    let insert = sqlx::query(INSERT).bind(&order.item);
                    insert.execute(&mut *tx).await.map(|_| order)
                };
                let key = headers["idempotency-key"].to_str().expect("ASCII");
                let user = Subject::new("ann");
                let call = runtime.handle_rpc_in_transaction("Order", &user, key, order, work);
                (StatusCode::CREATED, Json(call.await.expect("a commit")))
            }

            async fn orm_bare(db: State<DatabaseConnection>, Json(order): Json<Order>) -> Created {
                let tx = db.begin().await.expect("a transaction");
                order::insert(&tx, &order.item).await;
                tx.commit().await.expect("a commit");
                (StatusCode::CREATED, Json(order))
            }

            #[idempotent(transaction)]
            async fn orm_transactional(mut tx: Tx<$database>, Json(order): Json<Order>) -> Created {
                order::insert(&tx.sea_orm(), &order.item).await;
                (StatusCode::CREATED, Json(order))
            }

            /// Takes this many milliseconds.
            #[idempotent(transaction)]
            async fn slow(Path(millis): Path<u64>, tx: Tx<$database>) -> StatusCode {
                tokio::time::sleep(Duration::from_millis(millis)).await;
                drop(tx);
                StatusCode::CREATED
            }

            pub(super) fn routes(pool: $pool, runtime: IdempotencyRuntime) -> Router {
                Router::new()
                    .route("/bare", post(bare))
                    .route("/leased", post(leased))
                    .route("/transactional", post(transactional))
                    .route("/rpc", post(rpc))
                    .route("/orm_bare", post(orm_bare).with_state(pool.clone().into()))
                    .route("/orm_transactional", post(orm_transactional))
                    .route("/slow/{millis}", post(slow))
                    .layer(Extension(runtime))
                    .with_state(pool)
            }
        }
    };
}
handlers!(on_postgres, Postgres, PgPool);
handlers!(on_sqlite, Sqlite, SqlitePool);

/// Does what `transactional` does, with the same claim, write and record.
async fn by_hand(
    State(pool): State<PgPool>,
    headers: HeaderMap,
    body: Bytes,
) -> (StatusCode, Json<Order>) {
    let key = Sha256::digest(&headers["idempotency-key"]);
    let fingerprint = Sha256::digest(&body);
    let order: Order = serde_json::from_slice(&body).expect("an order");
    let begin = pool.begin_with("BEGIN; SET LOCAL idempotent.open = 'yes'");
    let mut tx = begin.await.expect("a transaction");
    let claim = sqlx::query(CLAIM)
        .bind("by hand")
        .bind(&key[..])
        .bind(&key[..16])
        .bind(&fingerprint[..])
        .bind(None::<f64>)
        .bind(86_400_f64)
        .bind(None::<&[u8]>)
        .bind(0_i64)
        // The library also sends the columns of a journal, which a claim leaves empty.
        .bind(None::<&[u8]>)
        .bind(None::<&str>)
        .bind(None::<&[u8]>)
        .bind(None::<i64>);
    let claimed = claim.execute(&mut *tx).await.expect("a claim");
    assert_eq!(claimed.rows_affected(), 1);
    let insert = sqlx::query(INSERT).bind(&order.item);
    insert.execute(&mut *tx).await.expect("a row");
    // The spaces stand for the first line, the status and the headers of a real record.
    let mut response = vec![b' '; 200];
    serde_json::to_writer(&mut response, &order).expect("JSON");
    let record = sqlx::query(RECORD)
        .bind("by hand")
        .bind(&key[..])
        .bind(&key[..16]);
    let recorded = record.bind(&response).execute(&mut *tx).await;
    assert_eq!(recorded.expect("a record").rows_affected(), 1);
    tx.commit().await.expect("a commit");
    (StatusCode::CREATED, Json(order))
}

pub(crate) struct PostgresService {
    pub(crate) app: Router,
    pub(crate) store: PostgresStore,
    pub(crate) pool: PgPool,
}

/// A service on PostgreSQL, with a pool of 10 connections.
pub(crate) async fn postgres(url: &str) -> PostgresService {
    let pool = PgPoolOptions::new().max_connections(10).connect(url).await;
    let pool = pool.expect("the server answers");
    PostgresStore::migrate(&pool).await.expect("a table");
    sqlx::raw_sql(ORDERS).execute(&pool).await.expect("a table");
    let store = PostgresStore::new(pool.clone(), "bench")
        .await
        .expect("a store");
    let runtime = IdempotencyRuntime::builder(Caller::shared()).store(store.clone());
    let runtime = runtime.build().expect("a runtime");
    let by_hand = Router::new()
        .route("/by_hand", post(by_hand))
        .with_state(pool.clone());
    let app = on_postgres::routes(pool.clone(), runtime).merge(by_hand);
    PostgresService { app, store, pool }
}

/// A new file, which is deleted with the directory.
pub(crate) async fn sqlite_file() -> (TempDir, SqlitePool) {
    let directory = tempfile::tempdir().expect("a directory");
    let options = SqliteConnectOptions::new()
        .filename(directory.path().join("bench.db"))
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal)
        .synchronous(SqliteSynchronous::Normal);
    let pool = SqlitePoolOptions::new()
        .max_connections(4)
        .connect_with(options)
        .await;
    (directory, pool.expect("a file"))
}

/// A service on SQLite.
pub(crate) async fn sqlite(pool: SqlitePool) -> Router {
    SqliteStore::migrate(&pool).await.expect("a table");
    sqlx::raw_sql(ORDERS).execute(&pool).await.expect("a table");
    let store = SqliteStore::new(pool.clone(), "bench")
        .await
        .expect("a store");
    let runtime = IdempotencyRuntime::builder(Caller::shared()).store(store);
    on_sqlite::routes(pool, runtime.build().expect("a runtime"))
}

/// Sends a request, which must succeed, and returns its latency in seconds.
pub(crate) async fn send(app: &Router, request: Request) -> f64 {
    let start = Instant::now();
    let response: Response = app
        .clone()
        .oneshot(request)
        .await
        .expect("a router is infallible");
    let spent = start.elapsed();
    assert_eq!(response.status(), StatusCode::CREATED);
    spent.as_secs_f64()
}

/// A key that was never sent before.
pub(crate) fn fresh_key() -> u64 {
    static SENT: AtomicU64 = AtomicU64::new(0);
    SENT.fetch_add(1, Ordering::Relaxed)
}

pub(crate) fn request(path: &str, key: u64) -> Request {
    Request::post(path)
        .header(header::CONTENT_TYPE, "application/json")
        .header(
            "idempotency-key",
            format!("\"0f8fad5b-d9cb-469f-a165-{key:012x}\""),
        )
        .body(Body::from(
            r#"{"item":"a pound of tea, the black one from the hills"}"#,
        ))
        .expect("a valid request")
}
