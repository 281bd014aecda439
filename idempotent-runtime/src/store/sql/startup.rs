//! What is checked when a service starts.

use std::error::Error as _;

use super::{
    errors::SqlErrorKind,
    pool::{TIMEOUT, within},
    table::SqlTable,
};
use crate::error::{Error, ErrorKind, StoreError};

/// Checks the table when a service starts. Returns false if the database cannot be reached. This is
/// not an error, so that the service can start.
///
/// # Errors
///
/// The database can be reached, but TLS or the login fails, or the table cannot be used.
pub(crate) async fn is_ready(
    table: &SqlTable,
    check: impl Future<Output = Result<(), StoreError>>,
) -> Result<bool, Error> {
    // `Box::pin`, so that the future that starts the service stays small.
    let Err(error) = within(TIMEOUT, Box::pin(check)).await else {
        return Ok(true);
    };
    if let Some(sqlx::Error::Tls(_)) = error.source().and_then(|source| source.downcast_ref()) {
        let message = format!(
            "the table {table} cannot be used: {error}. Check `sslmode`, the certificate files, and the feature `postgres-rustls`"
        );
        return Err(Error::new(ErrorKind::Store, message));
    }
    if is_rejected_login(&error.to_string()) {
        let message = format!(
            "the table {table} cannot be used: {error}. Check the user, the password and the name of the database"
        );
        return Err(Error::new(ErrorKind::Store, message));
    }
    if let SqlErrorKind::Outage | SqlErrorKind::NoFreeConnection | SqlErrorKind::Busy =
        SqlErrorKind::of_source(&error)
    {
        tracing::warn!("the service starts, but the table {table} cannot be reached yet: {error}");
        return Ok(false);
    }
    let message = format!("the table {table} cannot be used: {error}");
    Err(Error::new(ErrorKind::Store, message))
}

/// `PgBouncer` has one error code for a wrong login and for an outage, so only its message tells
/// them apart.
fn is_rejected_login(reason: &str) -> bool {
    let messages = ["authentication failed", "no such database", "no such user"];
    messages.iter().any(|message| reason.contains(message))
}
