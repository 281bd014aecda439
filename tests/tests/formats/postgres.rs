//! The advisory locks of PostgreSQL, and the rows that transactions write. If two versions took
//! different locks, one would wait for the open transactions of the other, or migrate beside it.

use axum::{
    Extension, Router,
    extract::State,
    http::StatusCode,
    routing::{MethodRouter, post},
};
use idempotent_runtime::{
    Caller, IdempotencyContext, IdempotencyRuntime, PostgresStore, PreparedRecord, Tx, idempotent,
    messages::Outbox,
    store::{Put, Store as _},
};
use idempotent_tests::{
    http::{keyed, send},
    store::HOUR,
    wait::eventually,
};
use sqlx::{AssertSqlSafe, Executor as _, PgPool, Postgres};

use crate::{
    fixture::Request,
    store::{Database, RawStore as _},
};

/// Takes the lock of the request `record`, if it is free.
const LOCK_KEY: &str =
    "SELECT pg_try_advisory_xact_lock(hashtextextended('tests', 7126775046471980182))";
const LOCK_MIGRATIONS: &str =
    "SELECT pg_advisory_xact_lock(hashtextextended('idempotency_records', 0))";
const RESPONSE: (StatusCode, &str) = (StatusCode::CREATED, "order 7");

async fn assert_key_is_locked(pool: &PgPool) {
    let is_free: bool = sqlx::query_scalar(LOCK_KEY).fetch_one(pool).await.unwrap();
    assert!(
        !is_free,
        "the transaction does not hold the lock of its key"
    );
}

#[idempotent(transaction)]
async fn in_transaction(
    State(pool): State<PgPool>,
    _tx: Tx<Postgres>,
    _item: String,
) -> (StatusCode, &'static str) {
    assert_key_is_locked(&pool).await;
    RESPONSE
}

#[idempotent(own_transaction)]
async fn in_own_transaction(
    State(pool): State<PgPool>,
    context: IdempotencyContext,
    _item: String,
) -> PreparedRecord {
    let mut tx = pool.begin().await.unwrap();
    tx.execute("CREATE TABLE orders ()").await.unwrap();
    let record = context.prepare_record(RESPONSE).unwrap();
    let statement = sqlx::query(AssertSqlSafe(record.sql())).bind(record.value());
    tx.execute(statement).await.unwrap();
    assert_key_is_locked(&pool).await;
    tx.commit().await.unwrap();
    record
}

async fn assert_writes_the_fixture(handler: MethodRouter<PgPool>) {
    let database = Database::<Postgres>::new().await;
    let store = PostgresStore::new(database.pool.clone(), "tests")
        .await
        .unwrap();
    let runtime = IdempotencyRuntime::builder(Caller::shared()).store(store.clone());
    let app = Router::new()
        .route("/orders", handler)
        .with_state(database.pool.clone())
        .layer(Extension(runtime.build().unwrap()));
    let request = Request::named("record");
    let reply = send(&app, keyed("/orders", &request.name, "tea")).await;
    reply.assert_fresh(201);
    let entry = store.get(&request.key()).await.unwrap().unwrap();
    request.assert_like(&entry);

    // The token is random, so the row is compared with that of `put`, which has a fixture.
    let written = database.dump().await;
    database.query("DELETE FROM idempotency_records").await;
    store.put(&request.key(), entry, HOUR).await.unwrap();
    assert_eq!(written, database.dump().await);
}

#[tokio::test]
async fn a_transaction_locks_its_key_and_writes_what_the_fixture_has() {
    assert_writes_the_fixture(post(in_transaction)).await;
}

#[tokio::test]
async fn a_prepared_record_locks_its_key_and_writes_what_the_fixture_has() {
    assert_writes_the_fixture(post(in_own_transaction)).await;
}

#[tokio::test]
async fn the_store_skips_a_key_that_another_version_has_locked() {
    let database = Database::<Postgres>::new().await;
    let store = database.open().await;
    let mut other_version = database.pool.begin().await.unwrap();
    other_version.execute(LOCK_KEY).await.unwrap();

    let (key, claim) = (
        Request::named("record").key(),
        Request::named("claim").entry(),
    );
    assert_eq!(store.put(&key, claim, HOUR).await.unwrap(), Put::Locked);
}

#[tokio::test]
async fn a_migration_waits_for_the_migration_of_another_version() {
    let database = Database::<Postgres>::new().await;
    let mut other_version = database.pool.begin().await.unwrap();
    other_version.execute(LOCK_MIGRATIONS).await.unwrap();

    let pool = database.pool.clone();
    let migrating = tokio::spawn(async move { Outbox::migrate(&pool).await });
    let waiting = "SELECT query FROM pg_stat_activity \
        WHERE datname = current_database() AND wait_event = 'advisory'";
    eventually("the migration waits for the lock", async || {
        assert!(!migrating.is_finished(), "the migration has not waited");
        !database.query(waiting).await.is_empty()
    })
    .await;
    other_version.commit().await.unwrap();
    migrating.await.unwrap().unwrap();
}
