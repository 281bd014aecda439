//! Ends a service without cutting off its work.

use std::{future::poll_fn, io, pin::pin, task::Poll, time::Duration};

use axum::BoxError;
use futures_util::{
    FutureExt as _,
    future::{maybe_done, poll_immediate},
};
use tokio::{
    select,
    time::{timeout, timeout_at},
};

use super::IdempotencyRuntime;
use crate::{
    clock::{self, Instant},
    error::{Error, ErrorKind},
};

/// Requests that were on their way at the signal may still begin for this time.
const ADMISSION_PERIOD: Duration = Duration::from_secs(1);

/// Returns a future that ends at SIGTERM or Ctrl-C, for [`IdempotencyRuntime::serve`]. On Windows,
/// the shutdown of the system or the container stands for SIGTERM.
///
/// From this call on, these signals no longer kill the process. Nothing else in this library
/// touches a signal.
///
/// # Errors
///
/// The operating system has rejected a signal handler.
///
/// # Panics
///
/// If this is called outside of a Tokio runtime with I/O.
pub fn shutdown_signal() -> io::Result<impl Future<Output = ()> + Clone + Send + Sync + Unpin> {
    #[cfg(unix)]
    let (mut terminate, mut interrupt) = {
        use tokio::signal::unix::{SignalKind as Kind, signal};
        (signal(Kind::terminate())?, signal(Kind::interrupt())?)
    };
    #[cfg(windows)]
    let (mut terminate, mut interrupt) = {
        use tokio::signal::windows::{ctrl_c, ctrl_shutdown};
        (ctrl_shutdown()?, ctrl_c()?)
    };
    let either = async move {
        select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    Ok(either.shared())
}

impl IdempotencyRuntime {
    /// Runs `server` until `signal` ends, and then gives all work up to `limit` to finish. The server
    /// must begin its own graceful shutdown at the same signal:
    ///
    /// ```no_run
    /// # use {idempotent_runtime::*, std::time::Duration, tokio::net::TcpListener};
    /// # async fn run(runtime: IdempotencyRuntime, listener: TcpListener, app: axum::Router) -> Result<(), BoxError> {
    /// let signal = shutdown_signal()?;
    /// let server = axum::serve(listener, app).with_graceful_shutdown(signal.clone());
    /// let limit = Duration::from_secs(25);
    /// runtime.serve(server, signal, limit).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// The worker stops at the signal. A second later, no further handler begins that has a key or
    /// the option `transaction`: its request gets a 503. Replays, other requests, `once` and `start`
    /// still work. If the server ends by itself, the shutdown begins at once.
    ///
    /// This returns when the server has ended and the runtime is [drained](Self::drain), or after
    /// `limit`. A server that still has clients then, such as an event stream, causes only a warning.
    /// [The guide](crate::guide::existing_service#shut-down-without-losing-work) says how to choose
    /// the limit, and covers other servers and a second runtime.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::StillRunning`] if work is unfinished after `limit`. [`ErrorKind::Server`] if the
    /// server has failed. Unfinished work is then only logged.
    pub async fn serve<E: Into<BoxError>>(
        &self,
        server: impl IntoFuture<Output = Result<(), E>>,
        signal: impl Future,
        limit: Duration,
    ) -> Result<(), Error> {
        let engine = &self.inner.engine;
        let mut server = pin!(maybe_done(server.into_future()));
        select! {
            () = &mut server => {}
            _ = signal => {}
        }
        tracing::info!(?limit, "shutting down");
        self.inner.workflows.stop_worker();

        // The server may be the `serve` of another runtime. It is polled before our time begins and
        // after it has ended, so that its error is not lost if both have the same limit.
        poll_immediate(&mut server).await;
        run_until(clock::after(limit), async {
            let _ = timeout(ADMISSION_PERIOD, &mut server).await;
            engine.stop_admission();
            server.as_mut().await;
            // During a drain, a transaction or a workflow can still call `once`.
            while engine.unfinished() > 0 {
                let _ = engine.drain(Duration::MAX).await;
            }
        })
        .await;
        poll_immediate(&mut server).await;

        // The limit may be shorter than the admission period.
        engine.stop_admission();
        let drained = match engine.unfinished() {
            0 => Ok(()),
            unfinished => Err(still_running(unfinished, limit)),
        };
        match server.take_output() {
            Some(Ok(())) => {}
            Some(Err(server_error)) => {
                if let Err(error) = drained {
                    tracing::error!(%error, "the shutdown has left work unfinished");
                }
                return Err(server_failed(server_error.into()));
            }
            None => tracing::warn!(
                "the server has not ended within {limit:?}, so its clients will be cut off: let the \
                 server and its streams end at the signal, or raise the limit"
            ),
        }
        drained
    }

    /// Waits for all handlers of requests with a key or in a transaction, and for their middleware
    /// below a [`FinishRequestLayer`](crate::FinishRequestLayer). Then waits until the store has
    /// accepted their results.
    ///
    /// This also stops the worker for good. Each of its attempts stores the result of its running
    /// step, and leaves the rest to another replica or to the next start. The workflow of a request
    /// is not stopped, and keeps starting calls.
    ///
    /// This is for tests, and for programs without a server. It rejects no request, so a service
    /// calls [`serve`](Self::serve) instead.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::StillRunning`] if this takes longer than `timeout`. The message says how
    /// much work is left.
    pub async fn drain(&self, timeout: Duration) -> Result<(), Error> {
        self.inner.workflows.stop_worker();
        let drained = self.inner.engine.drain(timeout).await;
        drained.map_err(|unfinished| still_running(unfinished, timeout))
    }
}

/// Like `timeout_at`, but any poll after the deadline ends it, even before its timer has fired.
async fn run_until(deadline: Instant, work: impl Future) {
    let mut work = pin!(timeout_at(deadline, work));
    poll_fn(|context| match work.as_mut().poll(context) {
        Poll::Pending if clock::now() < deadline => Poll::Pending,
        _ => Poll::Ready(()),
    })
    .await;
}

/// The error of another runtime's `serve` keeps its kind.
fn server_failed(error: BoxError) -> Error {
    match error.downcast() {
        Ok(own) => *own,
        Err(other) => Error::new(ErrorKind::Server, "the server has failed").with_source(other),
    }
}

fn still_running(unfinished: usize, limit: Duration) -> Error {
    let message = format!(
        "after {limit:?}, {unfinished} handlers, layers or writes to the store have not finished"
    );
    Error::new(ErrorKind::StillRunning, message)
}
