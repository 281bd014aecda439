//! The connections that only debits use.
//!
//! They are open before the first request, and stay open. A debit must not depend on a new
//! connection, because a flood can use up PostgreSQL's connections or this process's file descriptors.

use std::time::Duration;

use axum::BoxError;
use futures_util::future::join_all;
use sqlx::{PgPool, Postgres, pool::PoolConnection, postgres::PgPoolOptions};
use tokio::time::{sleep, timeout};

const CONNECTIONS: u32 = 20;
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long one connection that is silent, or cannot be opened again, delays a debit or the pings.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(3);
const ACQUIRE_BACKOFF: Duration = Duration::from_millis(100);
/// Each ping takes the connection that has been idle longest, so none stays idle for much more
/// than 20 seconds.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// Fails unless all connections can be opened.
pub(crate) async fn open(url: &str) -> Result<PgPool, BoxError> {
    let pool = PgPoolOptions::new()
        .min_connections(CONNECTIONS)
        .max_connections(CONNECTIONS)
        .acquire_timeout(ACQUIRE_TIMEOUT)
        .idle_timeout(None)
        .max_lifetime(None)
        .connect_lazy(url)?;
    // `connect` can succeed while the last connection is still missing, so take all of them at once.
    let connections = join_all((0..CONNECTIONS).map(|_| acquire(&pool)));
    timeout(START_TIMEOUT, connections).await.map_err(|_| {
        format!(
            "the {CONNECTIONS} connections for debits could not be opened within \
             {START_TIMEOUT:?}: check PostgreSQL's `max_connections`"
        )
    })?;
    tokio::spawn(keep_alive(pool.clone()));
    Ok(pool)
}

/// Waits for a connection that works, without a timeout. If sqlx has chosen a lost connection and
/// cannot replace it, it fails instead of taking another one. So this tries again.
pub(crate) async fn acquire(pool: &PgPool) -> PoolConnection<Postgres> {
    loop {
        match pool.acquire().await {
            Ok(connection) => return connection,
            Err(_) => sleep(ACQUIRE_BACKOFF).await,
        }
    }
}

/// A firewall can silently drop an idle connection. `PgPool::acquire` pings the connection that it
/// takes, and replaces one that the server has closed.
async fn keep_alive(pool: PgPool) {
    loop {
        sleep(PING_INTERVAL).await;
        if let Err(error) = pool.acquire().await {
            tracing::warn!(%error, "a connection for debits is lost, or all of them are busy");
        }
    }
}
