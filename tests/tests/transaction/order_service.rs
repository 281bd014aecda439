//! A service that writes orders in the transactions of its requests.

use std::{future::Future, task::Poll, time::Duration};

use axum::{
    Json, Router,
    body::Body,
    extract::State,
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::post,
};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, MemoryStore, PostgresStore, Settings, SqliteStore, Tx, idempotent,
};
use idempotent_tests::{
    http::{InMemory, Reply, Runs, keyed, post as request, send},
    postgres::PostgresDatabase,
    sqlite::SqliteFile,
};
use serde::Deserialize;
use serde_json::json;
use sqlx::{PgPool, Postgres, Sqlite, SqlitePool};
use tower_http::catch_panic::CatchPanicLayer;

/// An order, and what its handler does after it has written the row.
#[derive(Debug, Deserialize)]
pub(crate) struct Order {
    item: String,
    #[serde(default)]
    then: Then,
    #[serde(default)]
    millis: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Then {
    #[default]
    Succeed,
    Reject,
    Panic,
    /// Gives its `Tx` to a task that continues after the response.
    Spawn,
    /// Gives its `Tx` to the body of its response.
    Stream,
    Commit,
    RollBack,
    /// Answers with a success although a statement has failed.
    Swallow,
    /// Writes another row after an error that has ended the whole transaction.
    WriteAfterAbort,
    /// Writes two more rows in savepoints, and rolls one of them back.
    Savepoint,
    ForgetSavepoint,
    /// Writes more rows after a statement has failed, each in a savepoint. It ignores errors.
    Batch,
    /// Gives a savepoint up before it has begun, and then writes another row.
    CutSavepoint,
    Large,
}

macro_rules! handler {
    ($name:ident, $parts:ident, $db:ident) => {
        #[idempotent(transaction)]
        async fn $name(
            State(runs): State<Runs>,
            mut tx: Tx<$db>,
            Json(order): Json<Order>,
        ) -> Response {
            let run = runs.add();
            let insert = || sqlx::query("INSERT INTO orders (item) VALUES ($1)").bind(&order.item);
            insert().execute(&mut *tx).await.unwrap();
            tokio::time::sleep(Duration::from_millis(order.millis)).await;
            let created = (StatusCode::CREATED, format!("{} {run}", order.item));
            match order.then {
                Then::Succeed => {}
                Then::Reject => return StatusCode::PAYMENT_REQUIRED.into_response(),
                Then::Panic => panic!("the test wants it"),
                Then::Spawn => {
                    tokio::task::spawn(async move {
                        tokio::time::sleep(Duration::from_millis(300)).await;
                        sqlx::query("INSERT INTO orders (item) VALUES ('late')")
                            .execute(&mut *tx)
                            .await
                            .unwrap();
                    });
                }
                Then::Stream => {
                    let held = futures_util::stream::once(async move {
                        tokio::time::sleep(Duration::from_mins(1)).await;
                        drop(tx);
                        Ok::<_, std::io::Error>("done")
                    });
                    return (StatusCode::CREATED, Body::from_stream(held)).into_response();
                }
                Then::Commit => drop(sqlx::raw_sql("COMMIT").execute(&mut *tx).await),
                Then::RollBack => drop(sqlx::raw_sql("ROLLBACK").execute(&mut *tx).await.unwrap()),
                Then::Swallow => {
                    let failed = sqlx::raw_sql("INSERT INTO nowhere VALUES (1)");
                    failed.execute(&mut *tx).await.unwrap_err();
                }
                Then::WriteAfterAbort => {
                    // For PostgreSQL this is a syntax error, which also aborts the transaction.
                    let conflict = "INSERT OR ROLLBACK INTO orders (rowid, item) SELECT rowid, item FROM orders";
                    sqlx::raw_sql(conflict).execute(&mut *tx).await.unwrap_err();
                    drop(insert().execute(&mut *tx).await);
                }
                Then::Savepoint | Then::ForgetSavepoint | Then::Batch | Then::CutSavepoint => {
                    $parts(&mut tx, &order).await;
                }
                Then::Large => return (StatusCode::CREATED, vec![b'x'; 2 << 20]).into_response(),
            }
            created.into_response()
        }

        async fn $parts(tx: &mut Tx<$db>, order: &Order) {
            let insert = || sqlx::query("INSERT INTO orders (item) VALUES ($1)").bind(&order.item);
            match order.then {
                Then::Savepoint => {
                    let mut part = tx.savepoint().await.unwrap();
                    insert().execute(&mut *part).await.unwrap();
                    drop(part);
                    let mut part = tx.savepoint().await.unwrap();
                    insert().execute(&mut *part).await.unwrap();
                    part.commit().await.unwrap();
                }
                #[expect(clippy::mem_forget, reason = "the test wants it")]
                Then::ForgetSavepoint => std::mem::forget(tx.savepoint().await.unwrap()),
                Then::Batch => {
                    let failed = sqlx::raw_sql("INSERT INTO nowhere VALUES (1)");
                    failed.execute(&mut **tx).await.unwrap_err();
                    for _ in 0..4 {
                        let Ok(mut part) = tx.savepoint().await else {
                            continue;
                        };
                        insert().execute(&mut *part).await.unwrap();
                        part.commit().await.unwrap();
                    }
                }
                Then::CutSavepoint => {
                    let mut begin = Box::pin(tx.savepoint());
                    let poll = std::future::poll_fn(|cx| Poll::Ready(begin.as_mut().poll(cx)));
                    assert!(
                        poll.await.is_pending(),
                        "a savepoint needs an answer of the database"
                    );
                    drop(begin);
                    insert().execute(&mut **tx).await.unwrap();
                }
                _ => unreachable!("this order needs no savepoint"),
            }
        }
    };
}
handler!(order_in_postgres, parts_in_postgres, Postgres);
handler!(order_in_sqlite, parts_in_sqlite, Sqlite);

#[derive(Clone)]
pub(crate) enum Database {
    Postgres(PgPool),
    Sqlite(SqlitePool),
}

/// The server or the file of the database.
enum Home {
    Postgres(PostgresDatabase),
    Sqlite(SqliteFile),
}

/// A service, its database, and how often its handler has run.
pub(crate) struct OrderService {
    pub(crate) app: Router,
    pub(crate) runs: Runs,
    pub(crate) runtime: IdempotencyRuntime,
    pub(crate) database: Database,
    home: Option<Home>,
}

const ORDERS: &str = "CREATE TABLE orders (item text NOT NULL)";

impl OrderService {
    pub(crate) async fn postgres() -> Self {
        Self::on(PostgresDatabase::new().await, 10).await
    }

    /// A service whose pool has this number of connections.
    pub(crate) async fn on(database: PostgresDatabase, connections: u32) -> Self {
        let mut service = Self::with_pool(database.pool(connections)).await;
        service.home = Some(Home::Postgres(database));
        service
    }

    /// A service with this pool. The caller keeps the server.
    pub(crate) async fn with_pool(pool: PgPool) -> Self {
        PostgresStore::migrate(&pool).await.unwrap();
        sqlx::raw_sql(ORDERS).execute(&pool).await.unwrap();
        Self::of(Database::Postgres(pool), None).await
    }

    pub(crate) async fn sqlite() -> Self {
        let file = SqliteFile::new();
        let pool = file.pool();
        SqliteStore::migrate(&pool).await.unwrap();
        sqlx::raw_sql(ORDERS).execute(&pool).await.unwrap();
        Self::of(Database::Sqlite(pool), Some(Home::Sqlite(file))).await
    }

    /// The same service in another process, on the same database.
    pub(crate) async fn other_process(&self) -> Router {
        let database = match self.home.as_ref().unwrap() {
            Home::Postgres(database) => Database::Postgres(database.pool(10)),
            Home::Sqlite(file) => Database::Sqlite(file.pool()),
        };
        let runtime = runtime(&database).await;
        app(&database, &runtime, &self.runs)
    }

    async fn of(database: Database, home: Option<Home>) -> Self {
        let runtime = runtime(&database).await;
        let runs = Runs::default();
        Self {
            app: app(&database, &runtime, &runs),
            runs,
            runtime,
            database,
            home,
        }
    }

    /// The number of rows with this item.
    pub(crate) async fn rows(&self, item: &str) -> i64 {
        let count = "SELECT count(*) FROM orders WHERE item = $1";
        match &self.database {
            Database::Postgres(pool) => sqlx::query_scalar(count).bind(item).fetch_one(pool).await,
            Database::Sqlite(pool) => sqlx::query_scalar(count).bind(item).fetch_one(pool).await,
        }
        .unwrap()
    }

    /// Sends an order with a key.
    pub(crate) async fn order(&self, key: &str, item: &str, then: &str) -> Reply {
        send(&self.app, order(key, item, then, 0)).await
    }

    /// Sends an order without a key.
    pub(crate) async fn order_without_key(&self, item: &str, then: &str) -> Reply {
        let body = json!({ "item": item, "then": then }).to_string();
        let request = request("/orders").header("content-type", "application/json");
        send(&self.app, request.body(body.into()).unwrap()).await
    }

    /// Sends an order until its outcome is known.
    pub(crate) async fn order_until_final(&self, key: &str, item: &str) -> Reply {
        until_final(|| self.order(key, item, "succeed")).await
    }
}

/// Repeats a request as long as the response has `Retry-After`.
pub(crate) async fn until_final<F: Future<Output = Reply>>(send: impl Fn() -> F) -> Reply {
    for _ in 0..200 {
        let reply = send().await;
        if !reply.headers.contains_key("retry-after") {
            return reply;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("the outcome is still unknown after ten seconds")
}

pub(crate) fn order(key: &str, item: &str, then: &str, millis: u64) -> axum::extract::Request {
    let body = json!({ "item": item, "then": then, "millis": millis });
    keyed("/orders", key, body.to_string())
}

async fn runtime(database: &Database) -> IdempotencyRuntime {
    let builder = IdempotencyRuntime::builder(Caller::shared());
    let builder = match database {
        Database::Postgres(pool) => {
            builder.store(PostgresStore::new(pool.clone(), "orders").await.unwrap())
        }
        Database::Sqlite(pool) => {
            builder.store(SqliteStore::new(pool.clone(), "orders").await.unwrap())
        }
    };
    // An unknown outcome can be decided after both times have passed.
    let moment = Duration::from_millis(100);
    let settings = Settings::default()
        .workflows(|workflows| workflows.call_timeout(moment).call_grace_period(moment));
    builder.settings(settings).build().unwrap()
}

fn app(database: &Database, runtime: &IdempotencyRuntime, runs: &Runs) -> Router {
    let handler = match database {
        Database::Postgres(_) => post(order_in_postgres),
        Database::Sqlite(_) => post(order_in_sqlite),
    };
    Router::new()
        .route("/orders", handler)
        .layer(axum::Extension(runtime.clone()))
        .layer(CatchPanicLayer::new())
        .with_state(runs.clone())
}

/// A service with its records in memory, and only transactions in the database.
pub(crate) async fn with_records_in_memory(service: &OrderService) -> Router {
    let Database::Sqlite(pool) = &service.database else {
        panic!("the service is on PostgreSQL")
    };
    let runtime = IdempotencyRuntime::builder(Caller::shared())
        .store(MemoryStore::new())
        .transactions(
            SqliteStore::new(pool.clone(), "transactions")
                .await
                .unwrap(),
        )
        .build()
        .unwrap();
    app(&service.database, &runtime, &service.runs)
}

/// A service without a store for transactions.
pub(crate) fn without_store(service: &OrderService) -> Router {
    app(
        &service.database,
        &InMemory::shared().runtime,
        &service.runs,
    )
}

/// Calls the handler for SQLite as a function.
pub(crate) async fn called(runs: Runs, tx: Tx<Sqlite>, item: &str) -> Response {
    let order = Order {
        item: item.to_owned(),
        then: Then::Succeed,
        millis: 0,
    };
    order_in_sqlite(State(runs), tx.into(), Json(order).into())
        .into_inner()
        .await
}
