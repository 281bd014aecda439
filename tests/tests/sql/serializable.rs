//! Transactions with the isolation level `serializable`.

use std::{sync::Arc, time::Duration};

use axum::{
    BoxError, Extension, Router,
    body::Body,
    extract::{Request, State},
    routing::post,
};
use futures_util::future::join_all;
use idempotent_runtime::{
    Caller, IdempotencyRuntime, Tx, idempotent,
    workflow::{Steps, Workflow},
};
use idempotent_tests::{
    http::{Outcome, keyed, send},
    log::Log,
    postgres::PostgresDatabase,
};
use serde::{Deserialize, Serialize};
use sqlx::{Executor as _, PgPool, Postgres};
use tokio::{sync::Barrier, time::timeout};

use super::stores;

#[idempotent(transaction)]
async fn overlap(State(barrier): State<Arc<Barrier>>, _tx: Tx<Postgres>) {
    timeout(Duration::from_mins(1), barrier.wait())
        .await
        .unwrap();
}

#[derive(Serialize, Deserialize)]
struct Overlap;

impl Workflow for Overlap {
    const NAME: &str = "overlap";
    type State = Arc<Barrier>;
    type Response = ();

    async fn run(self, barrier: &Arc<Barrier>, steps: &mut Steps) -> Result<(), BoxError> {
        let work = async |_: &mut Tx<Postgres>| {
            timeout(Duration::from_mins(1), barrier.wait())
                .await
                .map(drop)
        };
        Ok(steps.transaction("wait", &(), work).await?)
    }
}

#[idempotent(workflow)]
async fn overlap_in_step() -> Overlap {
    Overlap
}

/// Each handler waits until this number of handlers is running.
async fn app(pool: &PgPool, handlers: usize) -> Router {
    let store = stores::postgres(pool.clone()).await;
    let barrier = Arc::new(Barrier::new(handlers));
    let runtime = IdempotencyRuntime::builder(Caller::shared())
        .store(store)
        .workflow::<Overlap>(Arc::clone(&barrier));
    Router::new()
        .route("/", post(overlap))
        .route("/step", post(overlap_in_step))
        .with_state(barrier)
        .layer(Extension(runtime.build().unwrap()))
}

#[tokio::test]
async fn different_keys_do_not_conflict() {
    let database = PostgresDatabase::isolated("serializable").await;
    let pool = database.pool(8);
    let app = app(&pool, 8).await;
    // The planner now reads the whole table instead of the index.
    pool.execute("ANALYZE idempotency_records").await.unwrap();
    for (path, is_replay) in [("/", false), ("/", true), ("/step", false)] {
        let requests = (0..8).map(|n| send(&app, keyed(path, &format!("{path}{n}"), "")));
        for reply in join_all(requests).await {
            assert_eq!(reply.outcome(), Outcome::new(200, is_replay), "{path}");
        }
    }
}

#[tokio::test]
async fn a_conflict_while_the_record_is_written_is_a_503_with_its_cause() {
    let (log, _guard) = Log::begin();
    let database = PostgresDatabase::new().await;
    let pool = database.pool(2);
    let app = app(&pool, 1).await;
    let conflict = "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN RAISE serialization_failure; END';
        CREATE TRIGGER fail BEFORE UPDATE ON idempotency_records FOR EACH ROW EXECUTE FUNCTION fail()";
    pool.execute(conflict).await.unwrap();
    assert_eq!(send(&app, keyed("/", "k", "")).await.status, 503);
    assert_eq!(log.with("a serialization failure or a deadlock").len(), 1);
}

#[tokio::test]
async fn a_conflict_at_the_commit_is_a_503_also_without_a_key() {
    #[idempotent(transaction)]
    async fn order(mut tx: Tx<Postgres>) {
        tx.execute("INSERT INTO orders VALUES (1)").await.unwrap();
    }

    let database = PostgresDatabase::new().await;
    let pool = database.pool(2);
    let conflict = "CREATE TABLE orders (id int);
        CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN RAISE serialization_failure; END';
        CREATE CONSTRAINT TRIGGER fail AFTER INSERT ON orders INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION fail()";
    pool.execute(conflict).await.unwrap();
    let runtime =
        IdempotencyRuntime::builder(Caller::shared()).store(stores::postgres(pool.clone()).await);
    let app = Router::new()
        .route("/", post(order))
        .layer(Extension(runtime.build().unwrap()));
    let without_key = || Request::post("/").body(Body::empty()).unwrap();
    for request in [keyed("/", "k", ""), without_key()] {
        assert_eq!(send(&app, request).await.status, 503);
    }

    // This code has the class of a conflict, but the transaction may have committed.
    let unknown = "CREATE OR REPLACE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN RAISE statement_completion_unknown; END'";
    pool.execute(unknown).await.unwrap();
    assert_eq!(send(&app, without_key()).await.status, 500);
}
