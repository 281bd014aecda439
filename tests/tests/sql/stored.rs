//! The rows of the table.

use idempotent_runtime::{
    SqliteStore,
    store::{
        SqlDatabase, SqlStore, StorageKey, StoreError, StoreErrorKind, Token,
        unstable::claim_rules::ClaimOutcome,
    },
};
use idempotent_tests::{
    postgres::PostgresDatabase,
    sqlite::SqliteFile,
    store::{Commands as _, HOUR, claim, key, record},
};

use super::stores;

fn must_be_unreadable<T: std::fmt::Debug>(key: &StorageKey, answer: Result<T, StoreError>) {
    let error = answer.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Unreadable, "{error}");
    assert!(error.to_string().contains(&key.to_string()), "{error}");
}

/// All four commands return an error.
async fn is_unreadable<DB: SqlDatabase>(store: &SqlStore<DB>, key: &StorageKey) {
    let token = Token::unique();
    must_be_unreadable(key, store.claim(key, claim(token)).await);
    must_be_unreadable(key, store.renew(key, claim(token)).await);
    let completed = store.complete(key, token, record(9), HOUR).await;
    must_be_unreadable(key, completed);
    must_be_unreadable(key, store.release(key, token).await);
}

async fn complete<DB: SqlDatabase>(store: &SqlStore<DB>, key: &StorageKey) {
    let completed = store.complete(key, Token::unique(), record(3), HOUR);
    completed.await.unwrap();
}

/// Values that this version cannot read.
fn unreadable() -> [&'static [u8]; 5] {
    [b"", b"hello", b"IDP2C ", b"IDP1P", b"IDP1C \xff"]
}

const CHANGE: &str = "UPDATE idempotency_records SET record = $1";
const READ: &str = "SELECT record FROM idempotency_records";

/// The SQL types differ between the databases, so a function cannot do this for both.
macro_rules! is_not_changed {
    ($store:expr, $pool:expr) => {
        let (store, pool) = ($store, $pool);
        complete(&store, &key(1)).await;
        for value in unreadable() {
            let changed = sqlx::query(CHANGE).bind(value).execute(&pool).await;
            changed.unwrap();
            is_unreadable(&store, &key(1)).await;
            let stands = sqlx::query_scalar(READ).fetch_one(&pool).await;
            let stands: Vec<u8> = stands.unwrap();
            assert_eq!(stands, value);
        }
    };
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_record_that_cannot_be_read_is_not_changed_in_postgres() {
    let database = PostgresDatabase::new().await;
    let pool = stores::migrated(database.pool(1)).await;
    is_not_changed!(stores::postgres(database.pool(10)).await, pool);
}

#[tokio::test]
async fn a_record_that_cannot_be_read_is_not_changed_in_sqlite() {
    let file = SqliteFile::new();
    is_not_changed!(stores::sqlite(&file).await, file.pool());
}

/// The first record replaces the claim of its own request, the second one that of another request.
macro_rules! shows_a_double_run {
    ($store:expr, $pool:expr) => {
        let (store, pool) = ($store, $pool);
        for (key, completes) in [(key(1), true), (key(2), false)] {
            let token = Token::unique();
            let claimed = store.claim(&key, claim(token)).await;
            assert_eq!(claimed.unwrap(), ClaimOutcome::Claimed);
            let token = if completes { token } else { Token::unique() };
            let completed = store.complete(&key, token, record(3), HOUR);
            completed.await.unwrap();
        }
        let doubles = "SELECT count(*) FROM idempotency_records WHERE replaced_token <> token";
        let doubles: Result<i64, _> = sqlx::query_scalar(doubles).fetch_one(&pool).await;
        assert_eq!(doubles.unwrap(), 1);
    };
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_row_in_postgres_shows_that_two_requests_have_run() {
    let database = PostgresDatabase::new().await;
    shows_a_double_run!(stores::postgres(database.pool(10)).await, database.pool(1));
}

#[tokio::test]
async fn a_row_in_sqlite_shows_that_two_requests_have_run() {
    let file = SqliteFile::new();
    shows_a_double_run!(stores::sqlite(&file).await, file.pool());
}

#[tokio::test]
async fn services_with_other_namespaces_do_not_share_records() {
    let file = SqliteFile::new();
    let orders = stores::sqlite(&file).await;
    let refunds = SqliteStore::new(file.pool(), "refunds").await.unwrap();
    complete(&orders, &key(1)).await;
    let claimed = refunds.claim(&key(1), claim(Token::unique())).await;
    assert_eq!(claimed.unwrap(), ClaimOutcome::Claimed);
}
