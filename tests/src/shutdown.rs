//! A runtime that shuts down.

use std::time::Duration;

use idempotent_runtime::{Error, IdempotencyRuntime};
use tokio::{sync::oneshot, task::JoinHandle, time::sleep};

use crate::http::Reply;

/// The limit of a [`Shutdown`].
pub const LIMIT: Duration = Duration::from_secs(25);

/// A call of `serve` that has got its signal, and whose server still has a client.
#[derive(Debug)]
pub struct Shutdown {
    end_server: oneshot::Sender<()>,
    result: JoinHandle<Result<(), Error>>,
}

impl Shutdown {
    /// Returns when no further handler may begin. Use it on paused time.
    pub async fn begin(runtime: &IdempotencyRuntime) -> Self {
        let (end_server, server) = oneshot::channel();
        let runtime = runtime.clone();
        let result = tokio::spawn(async move { runtime.serve(server, async {}, LIMIT).await });
        sleep(Duration::from_millis(1100)).await;
        Self { end_server, result }
    }

    /// Lets the server end, and waits for `serve`.
    ///
    /// # Errors
    ///
    /// The error of `serve`.
    ///
    /// # Panics
    ///
    /// `serve` has not waited for the server.
    pub async fn end_server(self) -> Result<(), Error> {
        self.end_server.send(()).expect("`serve` still waits");
        self.result.await.expect("`serve` does not panic")
    }
}

/// Calls `serve` with a server that has ended. No handler may begin after the first poll.
///
/// # Panics
///
/// Work is unfinished after the [`LIMIT`].
pub async fn shut_down(runtime: &IdempotencyRuntime) {
    let server = async { Ok::<_, Error>(()) };
    let result = runtime
        .serve(server, std::future::pending::<()>(), LIMIT)
        .await;
    result.expect("all work is finished");
}

/// Asserts that a request was rejected because of a shutdown.
///
/// # Panics
///
/// The request has got another response.
#[track_caller]
pub fn assert_rejected(reply: &Reply) {
    reply.assert_fresh(503);
    assert_eq!(reply.problem(), "urn:idempotency:shutting-down");
    assert_eq!(reply.headers["retry-after"], "1");
}
