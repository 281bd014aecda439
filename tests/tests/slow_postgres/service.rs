//! The same handlers with and without the attribute. All except the bystander insert one row.

use std::{collections::HashSet, sync::Arc, time::Duration};

use axum::{Extension, Json, Router, extract::State, http::StatusCode, routing::post};
use idempotent_runtime::{
    Caller, IdempotencyContext, IdempotencyRuntime, PostgresStore, PreparedRecord, Settings, Tx,
    idempotent,
};
use idempotent_tests::http::Runs;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sqlx::{AssertSqlSafe, PgExecutor, PgPool, Postgres};
use tokio::time::{Instant, sleep_until};

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Order {
    /// Also the idempotency key.
    pub(crate) number: i64,
    /// The handler waits until this time of the schedule before it inserts its row.
    pub(crate) ready_at: Duration,
}

#[derive(Clone)]
pub(crate) struct Service {
    pub(crate) pool: PgPool,
    pub(crate) began: Instant,
    /// The orders whose plain handler is running or has succeeded, on any replica.
    pub(crate) plain_orders: Arc<Mutex<HashSet<i64>>>,
    pub(crate) second_runs: Runs,
}

impl Service {
    pub(crate) fn without_attribute(self) -> Router {
        Router::new()
            .route("/Plain", post(bare_plain))
            .route("/Transaction", post(bare_transaction))
            .route("/OwnTransaction", post(bare_transaction))
            .route("/Bystander", post(async || ()))
            .with_state(self)
    }

    pub(crate) fn with_attribute(self, store: PostgresStore, settings: Settings) -> Router {
        let runtime = IdempotencyRuntime::builder(Caller::shared())
            .store(store)
            .settings(settings);
        Router::new()
            .route("/Plain", post(plain))
            .route("/Transaction", post(transaction))
            .route("/OwnTransaction", post(own_transaction))
            .route("/Bystander", post(bystander))
            .layer(Extension(runtime.build().unwrap()))
            .with_state(self)
    }

    fn begin_plain_run(&self, order: Order) {
        if !self.plain_orders.lock().insert(order.number) {
            let _ = self.second_runs.add();
        }
    }

    async fn insert(&self, database: impl PgExecutor<'_>, order: Order) -> Result<(), StatusCode> {
        sleep_until(self.began + order.ready_at).await;
        let insert = sqlx::query("INSERT INTO orders VALUES ($1)").bind(order.number);
        insert.execute(database).await.map(drop).map_err(failed)
    }
}

async fn bare_plain(service: State<Service>, Json(order): Json<Order>) -> Result<(), StatusCode> {
    service.insert(&service.pool, order).await
}

#[idempotent]
async fn plain(service: State<Service>, Json(order): Json<Order>) -> Result<(), StatusCode> {
    service.begin_plain_run(order);
    let inserted = service.insert(&service.pool, order).await;
    if inserted.is_err() {
        service.plain_orders.lock().remove(&order.number);
    }
    inserted
}

#[idempotent]
async fn bystander(service: State<Service>, Json(order): Json<Order>) {
    service.begin_plain_run(order);
}

async fn bare_transaction(
    service: State<Service>,
    Json(order): Json<Order>,
) -> Result<(), StatusCode> {
    let mut tx = service.pool.begin().await.map_err(failed)?;
    service.insert(&mut *tx, order).await?;
    tx.commit().await.map_err(failed)
}

#[idempotent(transaction)]
async fn transaction(
    service: State<Service>,
    mut tx: Tx<Postgres>,
    Json(order): Json<Order>,
) -> Result<(), StatusCode> {
    service.insert(&mut *tx, order).await
}

#[idempotent(own_transaction)]
async fn own_transaction(
    service: State<Service>,
    context: IdempotencyContext,
    Json(order): Json<Order>,
) -> Result<PreparedRecord, StatusCode> {
    let mut tx = service.pool.begin().await.map_err(failed)?;
    service.insert(&mut *tx, order).await?;
    let record = context.prepare_record(StatusCode::OK).map_err(failed)?;
    let statement = sqlx::query(AssertSqlSafe(record.sql())).bind(record.value());
    statement.execute(&mut *tx).await.map_err(failed)?;
    tx.commit().await.map_err(failed)?;
    Ok(record)
}

fn failed<E>(_: E) -> StatusCode {
    StatusCode::INTERNAL_SERVER_ERROR
}
