//! A connection that the application has opened. The store cannot replace it.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use redis::{Cmd, RedisError, RedisResult, Value, aio::ConnectionLike, cmd};
use tokio::time::timeout;

use super::errors::{busy, is_closed, is_unreachable};
use crate::probe;

/// How long a probe waits, unless the server is known to be unreachable.
const INFO_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) struct GivenConnection {
    clone: Box<dyn Fn() -> Box<dyn ConnectionLike + Send> + Send + Sync>,
    /// A key in the namespace. A proxy needs a key to route a script.
    key: String,
    /// True if the last result was a refused connection, a missing route or an unknown host.
    is_unreachable: AtomicBool,
}

impl GivenConnection {
    pub(super) fn new(
        connection: impl ConnectionLike + Clone + Send + Sync + 'static,
        key: String,
    ) -> Self {
        Self {
            clone: Box::new(move || Box::new(connection.clone())),
            key,
            is_unreachable: AtomicBool::new(false),
        }
    }

    pub(super) async fn send(&self, command: &Cmd) -> RedisResult<Value> {
        let reply = (self.clone)().req_packed_command(command).await;
        // A timeout says nothing new about the server.
        if !reply.as_ref().is_err_and(RedisError::is_timeout) {
            let is_unreachable = reply.as_ref().is_err_and(is_unreachable);
            self.is_unreachable.store(is_unreachable, Ordering::Relaxed);
        }
        reply?.extract_error()
    }

    /// Runs `INFO` in a script, because some proxies close the connection after a plain `INFO`.
    ///
    /// Returns `Nil` if the connection gives no reply. Without a new handshake, a hung server looks
    /// the same as a congested connection, and a dead server the same as a full one that has closed
    /// the connection. So neither is an outage.
    pub(super) async fn info(&self) -> RedisResult<Value> {
        let mut info = cmd("EVAL");
        info.arg(include_str!("info.lua")).arg(1).arg(&self.key);
        if self.is_unreachable.load(Ordering::Relaxed) {
            return self.send(&info).await;
        }
        probe::mark_reachable();
        match timeout(INFO_TIMEOUT, self.send(&info)).await {
            Ok(Err(error)) if error.is_timeout() => Ok(Value::Nil),
            Ok(Err(error)) if is_closed(&error) => Err(busy(error.to_string())),
            reply => reply.unwrap_or(Ok(Value::Nil)),
        }
    }
}
