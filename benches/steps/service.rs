//! Handlers with and without steps, and their stores.

use std::{convert::Infallible, time::Duration};

use axum::{
    Extension, Router,
    body::Body,
    extract::{Path, Request},
    response::Response,
    routing::post,
};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, PostgresStore, RedisStore, Settings, SqliteStore, StepError, Steps,
    Subject, idempotent, store::Store,
};
use sqlx::{
    PgPool, SqlitePool,
    sqlite::{SqliteConnectOptions, SqliteJournalMode, SqliteSynchronous},
};
use tower::ServiceExt as _;

pub(crate) const NAMESPACE: &str = "bench";

#[idempotent(required)]
async fn no_steps() {}

#[idempotent]
async fn calls(mut steps: Steps, Path(count): Path<u32>) -> Result<(), StepError> {
    for number in 0..count {
        let charge = async |key: String| Ok::<_, Infallible>(key);
        steps.call("charge", &number, charge).await?;
    }
    Ok(())
}

/// Leaves an open journal.
#[idempotent]
async fn failing(mut steps: Steps) -> Result<(), StepError> {
    steps.call("charge", &(), async |_| Err("no answer")).await
}

pub(crate) struct Service {
    app: Router,
    pub(crate) runtime: IdempotencyRuntime,
}

impl Service {
    pub(crate) fn new(store: impl Store) -> Self {
        let runtime = IdempotencyRuntime::builder(Caller::subject())
            // A short stall of the machine must not cause probes and repeated commands.
            .settings(Settings::default().store_timeout(Duration::from_secs(5)))
            .store(store)
            .build()
            .expect("the settings are valid");
        let app = Router::new()
            .route("/no-steps", post(no_steps))
            .route("/calls/{count}", post(calls))
            .route("/failing", post(failing))
            .layer(Extension(runtime.clone()));
        Self { app, runtime }
    }

    pub(crate) async fn on_redis(url: &str) -> Self {
        Self::new(RedisStore::connect(url, NAMESPACE).await.expect("a store"))
    }

    pub(crate) async fn on_postgres(pool: PgPool) -> Self {
        PostgresStore::migrate(&pool).await.expect("a table");
        Self::new(PostgresStore::new(pool, NAMESPACE).await.expect("a store"))
    }

    pub(crate) async fn on_sqlite(pool: SqlitePool) -> Self {
        SqliteStore::migrate(&pool).await.expect("a table");
        Self::new(SqliteStore::new(pool, NAMESPACE).await.expect("a store"))
    }

    pub(crate) async fn send(&self, path: &str, key: usize) -> Response {
        self.send_as(7, path, key).await
    }

    pub(crate) async fn send_as(&self, customer: usize, path: &str, key: usize) -> Response {
        let request = Request::post(path)
            .header("idempotency-key", format!("\"{path}-{key}\""))
            .extension(Subject::new(format!("customer-{customer}")))
            .body(Body::empty())
            .expect("a valid request");
        let Ok(response) = self.app.clone().oneshot(request).await;
        response
    }
}

/// Writes do not wait for the disk, because only reads are measured.
pub(crate) async fn sqlite_pool(path: &std::path::Path) -> SqlitePool {
    let options = SqliteConnectOptions::new()
        .filename(path)
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal)
        .synchronous(SqliteSynchronous::Off);
    SqlitePool::connect_with(options).await.expect("a database")
}
