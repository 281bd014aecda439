//! The connections that only debits use.
//!
//! They are open before the first request, and stay open. A debit must not depend on a new
//! connection, because a flood can use up PostgreSQL's connections or this process's file descriptors.

use std::time::Duration;

use axum::BoxError;
use futures_util::future::join_all;
use sqlx::{PgPool, Postgres, pool::PoolConnection, postgres::PgPoolOptions};
use tokio::{
    sync::mpsc::unbounded_channel,
    time::{error::Elapsed, sleep, timeout},
};

const CONNECTIONS: u32 = 20;
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a debit waits for a connection. After that, its answer stays unpaid.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(90);
/// If an attempt to get a connection takes this long, another attempt starts alongside it.
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(3);
const ATTEMPT_BACKOFF: Duration = Duration::from_millis(100);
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
    let connections = join_all((0..CONNECTIONS).map(|_| first_connection(&pool)));
    timeout(START_TIMEOUT, connections).await.map_err(|_| {
        format!(
            "the {CONNECTIONS} connections for debits could not be opened within \
             {START_TIMEOUT:?}: check PostgreSQL's `max_connections`"
        )
    })?;
    tokio::spawn(keep_alive(pool.clone()));
    Ok(pool)
}

/// Waits for a connection that works.
pub(crate) async fn acquire(pool: &PgPool) -> Result<PoolConnection<Postgres>, Elapsed> {
    timeout(ACQUIRE_TIMEOUT, first_connection(pool)).await
}

/// If sqlx has chosen a connection that is silent or cannot be replaced, it never tries another
/// one. So this starts further attempts, and takes the first connection that one of them gets.
///
/// Each attempt has its own task, so that it is never cancelled. A cancelled attempt would lose its
/// place in the pool's queue, and would close a connection that is only slow.
async fn first_connection(pool: &PgPool) -> PoolConnection<Postgres> {
    let (sender, mut results) = unbounded_channel();
    loop {
        let (pool, sender) = (pool.clone(), sender.clone());
        tokio::spawn(async move { drop(sender.send(pool.acquire().await)) });
        match timeout(ATTEMPT_INTERVAL, results.recv()).await {
            Ok(Some(Ok(connection))) => return connection,
            _ => sleep(ATTEMPT_BACKOFF).await,
        }
    }
}

/// A firewall can silently drop an idle connection. `PgPool::acquire` pings the connection that it
/// takes, and replaces one that the server has closed.
async fn keep_alive(pool: PgPool) {
    loop {
        sleep(PING_INTERVAL).await;
        // In its own task, the ping of a silent connection does not hold up the other pings.
        let pool = pool.clone();
        tokio::spawn(async move {
            if let Err(error) = pool.acquire().await {
                tracing::warn!(%error, "a connection for debits is lost, or all of them are busy");
            }
        });
    }
}
