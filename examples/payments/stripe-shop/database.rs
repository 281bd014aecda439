//! Migrations, and the response to a failed query.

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

/// Logs the error, and hides its text from the client.
pub(crate) fn query_failed(error: impl std::error::Error) -> StatusCode {
    tracing::error!(%error, "a query has failed");
    StatusCode::INTERNAL_SERVER_ERROR
}
