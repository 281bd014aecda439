//! Migrations, the check of the namespace, and the response to a failed query.

use axum::http::StatusCode;
use idempotent_runtime::{
    BoxError, PostgresStore,
    messages::{Inbox, Outbox},
};
use sqlx::PgPool;

/// Only this command changes the schema, so the role of the running shop need not own a table.
pub(crate) async fn migrate(pool: &PgPool) -> Result<(), BoxError> {
    PostgresStore::migrate(pool).await?;
    Outbox::migrate(pool).await?;
    Inbox::migrate(pool).await?;
    // Run your own migration tool here. The library does not share its history with that tool.
    sqlx::raw_sql(include_str!("schema.sql"))
        .execute(pool)
        .await?;
    Ok(())
}

/// Fails if an earlier replica had a different namespace. Such replicas would not see each other's
/// keys and workflows, so a retry could order twice.
pub(crate) async fn check_namespace(pool: &PgPool, namespace: &str) -> Result<(), BoxError> {
    sqlx::query("INSERT INTO installation (namespace) VALUES ($1) ON CONFLICT DO NOTHING")
        .bind(namespace)
        .execute(pool)
        .await?;
    let first: String = sqlx::query_scalar("SELECT namespace FROM installation")
        .fetch_one(pool)
        .await?;
    if first != namespace {
        let advice = format!(
            "set NAMESPACE to `{first}`, as on the other replicas. If this database is a copy, such \
             as one for staging, keep your value and delete the row of the table `installation`"
        );
        return Err(advice.into());
    }
    Ok(())
}

/// Logs the error, and hides its text from the client.
pub(crate) fn query_failed(error: impl std::error::Error) -> StatusCode {
    tracing::error!(%error, "a query has failed");
    StatusCode::INTERNAL_SERVER_ERROR
}
