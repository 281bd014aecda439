//! What an error of Redis means for a request, and what the operator can do.

use std::{error::Error, io, sync::Arc};

use redis::{ErrorKind, RedisError, RetryMethod, ServerErrorKind};

use crate::error::{StoreError, StoreErrorKind};

/// True if the connection is lost, or if it leads to a server that is not the master any more.
pub(super) fn is_connection_lost(error: &RedisError) -> bool {
    error.is_connection_dropped()
        || error.is_unrecoverable_error()
        || matches!(
            error.kind(),
            ErrorKind::Server(ServerErrorKind::ReadOnly | ServerErrorKind::MasterDown)
        )
}

/// True if the server can be reached but rejects this client, and a later attempt would fail too.
/// An operator must first change the password, the certificate or the version of the server.
pub(super) fn is_rejection(error: &RedisError) -> bool {
    let is_permanent = match error.kind() {
        ErrorKind::AuthenticationFailed
        | ErrorKind::InvalidClientConfig
        | ErrorKind::RESP3NotSupported => true,
        // `startup_check` returns an I/O error of this kind if no retry can help, for example
        // because the server is too old.
        ErrorKind::Io => matches!(error.retry_method(), RetryMethod::NoRetry),
        _ => matches!(
            error.code(),
            Some("NOAUTH" | "WRONGPASS" | "NOPERM" | "DENIED" | "NOPROTO")
        ),
    };
    let message = error.to_string().to_lowercase();
    let reasons = [
        "certificate",
        "db index",
        "unknown command",
        "unsupported command",
    ];
    is_permanent || reasons.iter().any(|reason| message.contains(reason))
}

/// True if the server currently rejects writes, but serves reads.
pub(super) fn is_read_only(error: &RedisError) -> bool {
    matches!(error.code(), Some("OOM" | "NOREPLICAS" | "MISCONF"))
}

/// Adds advice for the operator to the error of a command. `location` is the key or the server of
/// the command.
pub(super) fn explain(location: &str, error: RedisError) -> StoreError {
    let advice = match error.code() {
        Some("WRONGTYPE") => {
            " (another program uses this key: give each service its own namespace)"
        }
        Some("OOM") => " (raise `maxmemory`, or shorten the retention)",
        Some("NOREPLICAS") => " (the server has fewer replicas than `min-replicas-to-write`)",
        Some("MISCONF") => " (the server cannot save its data to disk)",
        Some("READONLY") => " (this server is a replica: connect to the master, or use Sentinel)",
        Some("MOVED" | "ASK") => " (this server belongs to a cluster: use `connect_cluster`)",
        Some("NOPERM") => " (grant the user the permissions in the documentation of `RedisStore`)",
        _ => "",
    };
    let message = format!("Redis failed at {location}: {error}{advice}");
    let explained = match error.code() {
        Some("WRONGTYPE") => StoreError::unreadable(message),
        Some("OOM") => StoreError::full(message),
        _ if is_read_only(&error) => StoreError::unavailable(message).read_only(),
        _ if error.is_timeout() || is_closed(&error) => StoreError::no_answer(message),
        _ => StoreError::unavailable(message),
    };
    explained.with_source(error)
}

/// True if an established connection was closed.
pub(super) fn is_closed(error: &RedisError) -> bool {
    error.is_connection_dropped() && !error.is_connection_refusal()
}

/// The error of a probe. A server that answers is only down if it is loading its data, or is not a
/// master.
pub(super) fn connect_failed(error: &RedisError) -> StoreError {
    let message = error.to_string();
    // redis-rs wraps the source of its error in an `Arc`.
    let source = error
        .source()
        .and_then(|source| source.downcast_ref::<Arc<dyn Error + Send + Sync>>());
    if let Some(source) = source.and_then(|source| source.downcast_ref::<io::Error>()) {
        return StoreError::from_io(source, message);
    }
    match error.code() {
        Some("LOADING" | "READONLY" | "MASTERDOWN") => StoreError::unavailable(message),
        _ if is_closed(error) => StoreError::no_answer(message),
        _ => StoreError::busy(message),
    }
}

/// True if the connection was refused, or the server has no route or no address.
pub(super) fn is_unreachable(error: &RedisError) -> bool {
    let failure = connect_failed(error);
    error.is_io_error() && failure.kind() == StoreErrorKind::Unavailable && !failure.is_no_answer()
}

/// The error for a server that is reachable, although no connection could be opened.
pub(super) fn busy(reason: String) -> RedisError {
    io::Error::new(io::ErrorKind::ResourceBusy, reason).into()
}

/// The error for a server that cannot be used until an operator fixes it. [`is_rejection`]
/// recognizes this error.
pub(super) fn unusable(reason: &str) -> RedisError {
    io::Error::new(io::ErrorKind::Unsupported, reason).into()
}
