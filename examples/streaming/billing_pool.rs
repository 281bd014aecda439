//! The connections that only debits use.
//!
//! They are open before the first request, and stay open. A debit must never need a new connection,
//! because a flood can use up PostgreSQL's connections or this process's file descriptors.

use std::time::Duration;

use axum::BoxError;
use futures_util::future::try_join_all;
use sqlx::{PgPool, postgres::PgPoolOptions};
use tokio::time::sleep;

const CONNECTIONS: u32 = 20;
/// Each ping takes the connection that has been idle longest, so none stays idle for much more
/// than 20 seconds.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// Fails unless all connections are open within 30 seconds.
pub(crate) async fn open(url: &str) -> Result<PgPool, BoxError> {
    let pool = PgPoolOptions::new()
        .min_connections(CONNECTIONS)
        .max_connections(CONNECTIONS)
        .idle_timeout(None)
        .max_lifetime(None)
        .connect_lazy(url)?;
    // `connect` can succeed while the last connection is still missing, so take all of them at once.
    let connections = try_join_all((0..CONNECTIONS).map(|_| pool.acquire())).await;
    connections.map_err(|error| {
        format!(
            "the {CONNECTIONS} connections for debits cannot be opened, so check PostgreSQL's \
             `max_connections`: {error}"
        )
    })?;
    tokio::spawn(keep_alive(pool.clone()));
    Ok(pool)
}

/// A firewall can silently drop an idle connection, and a debit would then time out on it.
/// `acquire` pings its connection, and replaces one that the server has closed.
async fn keep_alive(pool: PgPool) {
    loop {
        sleep(PING_INTERVAL).await;
        if let Err(error) = pool.acquire().await {
            tracing::warn!(%error, "no connection for debits is available");
        }
    }
}
