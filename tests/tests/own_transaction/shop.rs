//! A shop with one table of orders, whose handler each test writes itself.

use std::{sync::Arc, time::Duration};

use axum::{
    BoxError, Extension, Json, Router,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
    routing::post,
};
use futures_util::future::BoxFuture;
use idempotent_runtime::{
    Caller, IdempotencyContext, IdempotencyRuntime, PostgresStore, PreparedRecord, Settings,
    idempotent, store::Store,
};
use idempotent_tests::{
    http::{Reply, keyed, send},
    postgres::PostgresDatabase,
};
use sqlx::{AssertSqlSafe, PgConnection, PgPool, PgTransaction};
use tokio::{sync::Barrier, task::JoinHandle};

pub(crate) const SHORT_LEASE: Duration = Duration::from_secs(1);

pub(crate) type Outcome<T = PreparedRecord> = Result<T, BoxError>;

pub(crate) struct Shop {
    pub(crate) database: PostgresDatabase,
    pub(crate) pool: PgPool,
    pub(crate) settings: Settings,
}

impl Shop {
    pub(crate) async fn new() -> Self {
        Self::on(PostgresDatabase::new().await).await
    }

    pub(crate) async fn on(database: PostgresDatabase) -> Self {
        let pool = database.pool(16);
        PostgresStore::migrate(&pool).await.unwrap();
        let shop = Self {
            database,
            pool,
            // No renewal comes between the steps of a test, however slow the machine is.
            settings: Settings::default().lease(Duration::from_hours(1)),
        };
        // No unique index, so that a second run leaves a second row.
        shop.execute("CREATE TABLE orders (id bigserial PRIMARY KEY, item text NOT NULL)")
            .await;
        shop
    }

    pub(crate) fn with_short_lease(mut self) -> Self {
        self.settings = self.settings.lease(SHORT_LEASE);
        self
    }

    pub(crate) async fn execute(&self, sql: &str) {
        let executed = sqlx::raw_sql(AssertSqlSafe(sql)).execute(&self.pool);
        executed.await.unwrap();
    }

    /// Ends the leases of all claims, as if their processes had been frozen.
    pub(crate) async fn expire_claims(&self) {
        self.execute("UPDATE idempotency_records SET expires_at = now() WHERE record IS NULL")
            .await;
    }

    /// The number of claims whose lease has not ended.
    pub(crate) async fn valid_claims(&self) -> i64 {
        let sql =
            "SELECT count(*) FROM idempotency_records WHERE record IS NULL AND expires_at > now()";
        sqlx::query_scalar(sql).fetch_one(&self.pool).await.unwrap()
    }

    pub(crate) async fn order_ids(&self) -> Vec<i64> {
        let ids = sqlx::query_scalar("SELECT id FROM orders ORDER BY id");
        ids.fetch_all(&self.pool).await.unwrap()
    }

    pub(crate) async fn runtime(&self) -> IdempotencyRuntime {
        self.runtime_on(self.database.pool(4)).await
    }

    pub(crate) async fn runtime_on(&self, pool: PgPool) -> IdempotencyRuntime {
        let store = PostgresStore::new(pool, "orders").await.unwrap();
        runtime(store, self.settings.clone())
    }

    /// A replica whose handler runs `script`.
    pub(crate) async fn replica<F, T>(
        &self,
        script: impl Fn(Attempt) -> F + Send + Sync + 'static,
    ) -> Replica
    where
        F: Future<Output = Outcome<T>> + Send + 'static,
        T: IntoResponse,
    {
        Replica::new(self.runtime().await, self.pool.clone(), script)
    }

    /// A replica whose handler follows the guide.
    pub(crate) async fn good_replica(&self) -> Replica {
        self.replica(Attempt::place).await
    }
}

pub(crate) fn runtime(store: impl Store, settings: Settings) -> IdempotencyRuntime {
    let builder = IdempotencyRuntime::builder(Caller::shared()).settings(settings);
    builder.store(store).build().unwrap()
}

/// One run of the handler.
pub(crate) struct Attempt {
    pub(crate) context: IdempotencyContext,
    pub(crate) pool: PgPool,
    pub(crate) item: String,
}

impl Attempt {
    /// Begins a transaction, and inserts the order.
    pub(crate) async fn insert(&self) -> Outcome<(PgTransaction<'static>, i64)> {
        let mut tx = self.pool.begin().await?;
        let insert = sqlx::query_scalar("INSERT INTO orders (item) VALUES ($1) RETURNING id");
        let id = insert.bind(&self.item).fetch_one(&mut *tx).await?;
        Ok((tx, id))
    }

    /// Prepares the record of the order, and executes its statement.
    pub(crate) async fn record(&self, connection: &mut PgConnection, id: i64) -> Outcome {
        let record = self.context.prepare_record(created(id))?;
        execute(connection, &record).await?;
        Ok(record)
    }

    /// The whole handler, as the guide has it.
    pub(crate) async fn place(self) -> Outcome {
        let (mut tx, id) = self.insert().await?;
        let record = self.record(&mut tx, id).await?;
        tx.commit().await?;
        Ok(record)
    }
}

pub(crate) fn created(id: i64) -> impl IntoResponse {
    let location = [(header::LOCATION, format!("/orders/{id}"))];
    (StatusCode::CREATED, location, Json(id))
}

pub(crate) async fn execute(
    connection: &mut PgConnection,
    record: &PreparedRecord,
) -> sqlx::Result<()> {
    let statement = sqlx::query(AssertSqlSafe(record.sql())).bind(record.value());
    statement.execute(connection).await.map(drop)
}

/// An error becomes a 502 with its message, so that it differs from the responses of the library.
pub(crate) fn respond(outcome: Outcome<impl IntoResponse>) -> Response {
    let failed = |error: BoxError| (StatusCode::BAD_GATEWAY, error.to_string());
    outcome.map_err(failed).into_response()
}

type Script = Arc<dyn Fn(IdempotencyContext, String) -> BoxFuture<'static, Response> + Send + Sync>;

/// Has the route `/`, and the same handler without `own_transaction` at `/plain`.
#[derive(Clone)]
pub(crate) struct Replica {
    pub(crate) app: Router,
    pub(crate) runtime: IdempotencyRuntime,
}

impl Replica {
    pub(crate) fn new<F, T>(
        runtime: IdempotencyRuntime,
        pool: PgPool,
        script: impl Fn(Attempt) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Outcome<T>> + Send + 'static,
        T: IntoResponse,
    {
        #[idempotent(own_transaction)]
        async fn create(
            Extension(script): Extension<Script>,
            context: IdempotencyContext,
            item: String,
        ) -> Response {
            script(context, item).await
        }
        #[idempotent]
        async fn plain(
            Extension(script): Extension<Script>,
            context: IdempotencyContext,
            item: String,
        ) -> Response {
            script(context, item).await
        }
        let script: Script = Arc::new(move |context, item| {
            let pool = pool.clone();
            let outcome = script(Attempt {
                context,
                pool,
                item,
            });
            Box::pin(async { respond(outcome.await) })
        });
        let app = Router::new()
            .route("/", post(create))
            .route("/plain", post(plain))
            .layer(Extension(script))
            .layer(Extension(runtime.clone()));
        Self { app, runtime }
    }

    /// Sends the request that most tests use.
    pub(crate) async fn order(&self) -> Reply {
        self.send("k", "tea").await
    }

    pub(crate) fn order_in_background(&self) -> JoinHandle<Reply> {
        let replica = self.clone();
        tokio::spawn(async move { replica.order().await })
    }

    pub(crate) async fn send(&self, key: &str, item: &str) -> Reply {
        send(&self.app, keyed("/", key, item.to_owned())).await
    }
}

/// A place in a handler at which it waits for the test.
#[derive(Clone)]
pub(crate) struct Pause {
    reached: Arc<Barrier>,
    ended: Arc<Barrier>,
}

impl Pause {
    pub(crate) fn new() -> Self {
        Self {
            reached: Arc::new(Barrier::new(2)),
            ended: Arc::new(Barrier::new(2)),
        }
    }

    /// The handler calls this.
    pub(crate) async fn here(&self) {
        self.reached.wait().await;
        self.ended.wait().await;
    }

    pub(crate) async fn until_reached(&self) {
        self.reached.wait().await;
    }

    pub(crate) async fn end(&self) {
        self.ended.wait().await;
    }
}

/// A first request whose handler waits at its [`Pause`].
pub(crate) struct Paused {
    pub(crate) replica: Replica,
    pause: Pause,
    reply: JoinHandle<Reply>,
}

impl Paused {
    pub(crate) async fn start<F, T>(
        shop: &Shop,
        script: impl Fn(Attempt, Pause) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Outcome<T>> + Send + 'static,
        T: IntoResponse + 'static,
    {
        Self::start_in(shop.runtime().await, shop, script).await
    }

    pub(crate) async fn start_in<F, T>(
        runtime: IdempotencyRuntime,
        shop: &Shop,
        script: impl Fn(Attempt, Pause) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Outcome<T>> + Send + 'static,
        T: IntoResponse + 'static,
    {
        let pause = Pause::new();
        let in_handler = pause.clone();
        let script = move |attempt| script(attempt, in_handler.clone());
        let replica = Replica::new(runtime, shop.pool.clone(), script);
        let reply = replica.order_in_background();
        pause.until_reached().await;
        Self {
            replica,
            pause,
            reply,
        }
    }

    pub(crate) async fn finish(self) -> Reply {
        self.pause.end().await;
        self.reply.await.unwrap()
    }
}

pub(crate) async fn pause_before_statement(attempt: Attempt, pause: Pause) -> Outcome {
    let (mut tx, id) = attempt.insert().await?;
    pause.here().await;
    let record = attempt.record(&mut tx, id).await?;
    tx.commit().await?;
    Ok(record)
}

pub(crate) async fn pause_before_commit(attempt: Attempt, pause: Pause) -> Outcome {
    let (mut tx, id) = attempt.insert().await?;
    let record = attempt.record(&mut tx, id).await?;
    pause.here().await;
    tx.commit().await?;
    Ok(record)
}

pub(crate) async fn pause_after_commit(attempt: Attempt, pause: Pause) -> Outcome {
    let record = attempt.place().await?;
    pause.here().await;
    Ok(record)
}
