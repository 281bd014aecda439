//! Finds out whether the server is down. Only then may requests fail open.

use std::{io, pin::pin, sync::Arc};

use sqlx::{Connection as _, PgPool, postgres::PgConnectOptions};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    select,
    time::sleep,
};

use super::{
    silent_connections::SilentConnections,
    supervision::{IDLE_POLL_INTERVAL, PROBE_AFTER, log_in, tcp_address},
};
use crate::store::{probe::mark_reachable, sql::timeout::within};

/// Logs in to PostgreSQL. A login has several round trips, and can hang although the server
/// works. So if it takes long, other replies of the server count too.
pub(super) async fn probe(pool: &PgPool, silent: &Arc<SilentConnections>) -> sqlx::Result<()> {
    let options = pool.connect_options();
    let other_replies = async {
        sleep(PROBE_AFTER).await;
        let mut pinged = pin!(ping_any_connection(pool, silent));
        select! {
            () = &mut pinged => return,
            Ok(_) = offers_tls(&options) => mark_reachable(),
        }
        pinged.await;
    };
    select! {
        biased;
        login = log_in(&options) => login.map(drop),
        () = other_replies => Ok(()),
    }
}

/// Returns when a connection of the pool has replied.
async fn ping_any_connection(pool: &PgPool, silent: &Arc<SilentConnections>) {
    let replies = async |connection| {
        let mut connection = silent.guard((connection, None));
        let reply = within(PROBE_AFTER, connection.ping()).await;
        connection.finish(reply).is_ok()
    };
    // If other tasks wait for the pool, a connection never becomes idle.
    let queued = async { replies(pool.acquire().await.ok()?).await.then_some(()) };
    // If nobody waits, `acquire` opens a new connection, which may hang like the login.
    let idle = async {
        loop {
            if let Some(connection) = pool.try_acquire()
                && replies(connection).await
            {
                return;
            }
            sleep(IDLE_POLL_INTERVAL).await;
        }
    };
    select! {
        Some(()) = Box::pin(queued) => {}
        () = idle => {}
    }
}

/// Asks PostgreSQL whether it supports TLS, and waits for the reply. This is the first round trip
/// of a login, which `sqlx` does not report. An open socket would prove nothing, because the kernel
/// also accepts connections for a frozen server.
pub(super) async fn offers_tls(options: &PgConnectOptions) -> io::Result<bool> {
    /// <https://www.postgresql.org/docs/current/protocol-message-formats.html>
    const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];
    let address = tcp_address(options).ok_or(io::ErrorKind::Unsupported)?;
    let mut socket = TcpStream::connect(address).await?;
    socket.write_all(&SSL_REQUEST).await?;
    Ok(socket.read_u8().await? == b'S')
}
