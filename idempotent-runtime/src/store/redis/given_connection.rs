//! A connection that the application has opened. The store cannot replace it.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use redis::{Cmd, RedisResult, Value, aio::ConnectionLike, cmd};
use tokio::time::timeout;

use crate::store::probe;

/// How long a probe waits on a connection that is not lost.
const INFO_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) struct GivenConnection {
    clone: Box<dyn Fn() -> Box<dyn ConnectionLike + Send> + Send + Sync>,
    /// A key in the namespace. A proxy needs a key to route a script.
    key: String,
    /// True from a closed or refused connection until the next reply.
    is_lost: AtomicBool,
}

impl GivenConnection {
    pub(super) fn new(
        connection: impl ConnectionLike + Clone + Send + Sync + 'static,
        key: String,
    ) -> Self {
        Self {
            clone: Box::new(move || Box::new(connection.clone())),
            key,
            is_lost: AtomicBool::new(false),
        }
    }

    pub(super) async fn send(&self, command: &Cmd) -> RedisResult<Value> {
        let reply = (self.clone)().req_packed_command(command).await;
        match &reply {
            Err(error) if !error.is_connection_dropped() => {}
            reply => self.is_lost.store(reply.is_err(), Ordering::Relaxed),
        }
        reply?.extract_error()
    }

    /// Runs `INFO` in a script, because some proxies close the connection after a plain `INFO`.
    ///
    /// Returns `Nil` if an open connection gives no reply. Without a new handshake, a hung server
    /// looks the same as a congested connection, so this is not an outage.
    pub(super) async fn info(&self) -> RedisResult<Value> {
        let mut info = cmd("EVAL");
        info.arg("return redis.pcall('INFO')").arg(1).arg(&self.key);
        if self.is_lost.load(Ordering::Relaxed) {
            return self.send(&info).await;
        }
        probe::mark_reachable();
        match timeout(INFO_TIMEOUT, self.send(&info)).await {
            Ok(Err(error)) if error.is_timeout() => Ok(Value::Nil),
            reply => reply.unwrap_or(Ok(Value::Nil)),
        }
    }
}
