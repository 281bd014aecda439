//! What is checked when a service starts.

use sqlx::SqlSafeStr as _;

use super::{
    connection::{TIMEOUT, within},
    dialect::Dialect,
    errors::{SqlErrorKind, source},
    pool::SqlPool,
    queries::SqlDatabase,
    table::SqlTable,
};
use crate::error::{Error, ErrorKind, StoreError};

/// Checks the table when a service starts. Returns false if the database cannot be reached. This is
/// not an error, so that the service can start.
///
/// # Errors
///
/// The database can be reached, but TLS or the login fails, or the table cannot be used.
pub(crate) async fn is_ready<DB: SqlDatabase>(
    pool: &SqlPool<DB>,
    table: &SqlTable,
    check: impl Future<Output = Result<(), StoreError>>,
) -> Result<bool, Error> {
    #[cfg(feature = "sqlite")]
    super::pragmas::check(&pool.pool).await?;
    let check = async {
        table.locate(pool).await?;
        check.await
    };
    // `Box::pin`, so that the future that starts the service stays small.
    let Err(error) = within(TIMEOUT, Box::pin(check)).await else {
        return Ok(true);
    };
    let unusable = Error::new(
        ErrorKind::Store,
        format!("the table {table} cannot be used"),
    );
    if let Some(sqlx::Error::Tls(_)) = source(&error) {
        let advice =
            "Check `sslmode`, the certificate files, and the feature `postgres-rustls-ring`";
        return Err(unusable.with_source(error).with_advice(advice));
    }
    if let Some(advice) = login_advice(&error.to_string()) {
        return Err(unusable.with_source(error).with_advice(advice));
    }
    if let SqlErrorKind::Outage | SqlErrorKind::NoFreeConnection | SqlErrorKind::Busy =
        SqlErrorKind::of_source(&error)
    {
        tracing::warn!("the service starts, but the table {table} cannot be reached yet: {error}");
        return Ok(false);
    }
    Err(unusable.with_source(error))
}

/// The store's own connections could take places on the server that the pool needs later. This
/// knows only one replica, and accepts a limit that it cannot read.
pub(super) async fn warn_if_connections_are_short<DB: SqlDatabase>(pool: &SqlPool<DB>) {
    /// Two for batches, and three spare ones.
    const OWN_CONNECTIONS: i64 = 5;
    let limit = async {
        let query = include_str!("postgres/connection_limit.sql").into_sql_str();
        DB::number(&mut *pool.pool.acquire().await?, &query, &[]).await
    };
    let needed = i64::from(pool.max_connections()) + OWN_CONNECTIONS;
    if DB::DIALECT == Dialect::Postgres
        && let Ok(limit) = within(TIMEOUT, Box::pin(limit)).await
        && limit < needed
    {
        tracing::warn!(
            "the server allows {limit} connections, but the pool and the idempotency store need \
            up to {needed}. Raise the limit, or lower `max_connections` of the pool"
        );
    }
}

/// The advice for a login that can never succeed. `PgBouncer` has one error code for such a login
/// and for an outage, so only its message tells them apart.
pub(super) fn login_advice(reason: &str) -> Option<&'static str> {
    if reason.contains("unsupported startup parameter") {
        return Some("Add this parameter to `ignore_startup_parameters` of PgBouncer");
    }
    let messages = ["authentication failed", "no such database", "no such user"];
    let is_rejected = messages.iter().any(|message| reason.contains(message));
    is_rejected.then_some("Check the user, the password and the name of the database")
}
