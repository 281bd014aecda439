//! The tables of the store, the outbox and the inbox in PostgreSQL.

use idempotent_runtime::{
    Error, ErrorKind, PostgresStore,
    messages::{Inbox, Outbox},
};
use idempotent_tests::log::Log;
use sqlx::{AssertSqlSafe, Executor as _, PgPool};

pub(crate) const STORE: &str = "idempotency_records";
pub(crate) const OUTBOX: &str = "outbox_messages";
pub(crate) const INBOX: &str = "inbox_messages";
pub(crate) const TABLES: [&str; 3] = [STORE, OUTBOX, INBOX];

pub(crate) async fn run(pool: &PgPool, sql: impl Into<String>) {
    pool.execute(AssertSqlSafe(sql.into())).await.unwrap();
}

pub(crate) async fn migrate(pool: &PgPool) {
    PostgresStore::migrate(pool).await.unwrap();
    Outbox::migrate(pool).await.unwrap();
    Inbox::migrate(pool).await.unwrap();
}

/// Starts what uses this table, and returns its warnings.
pub(crate) async fn start(pool: &PgPool, table: &str) -> Result<Vec<String>, Error> {
    let (log, _guard) = Log::begin();
    match table {
        STORE => drop(PostgresStore::new(pool.clone(), "tests").await?),
        OUTBOX => drop(Outbox::new(pool.clone(), "tests").await?),
        _ => drop(Inbox::new(pool.clone(), "tests").await?),
    }
    let mut warnings = log.with("WARN");
    // On a busy machine, `sqlx` warns of slow statements and connections.
    warnings.retain(|warning| !warning.contains("slow"));
    Ok(warnings)
}

/// The statement at the end of an error or a warning.
pub(crate) fn cure(message: &str) -> &str {
    message.rsplit('`').nth(1).unwrap()
}

/// Returns the error with which the service does not start.
pub(crate) async fn rejection(service: &PgPool, table: &str) -> String {
    let error = start(service, table).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Store, "{error}");
    format!("{error:#}")
}

/// The service does not start because of `cause`, until `admin` runs the statement in the error.
pub(crate) async fn assert_curable(admin: &PgPool, service: &PgPool, table: &str, cause: &str) {
    let error = rejection(service, table).await;
    assert!(error.contains(cause), "{error}");
    run(admin, cure(&error)).await;
    start(service, table).await.unwrap();
}
