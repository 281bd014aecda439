//! A future that finishes even if nobody waits for it any more.

use std::{
    convert::identity,
    pin::Pin,
    task::{Context, Poll},
};

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tracing::{Instrument, Span};

/// Runs in the task of its caller. If the caller drops this future before its end, the future
/// continues in a new task.
///
/// Axum drops the future of a handler when the client disconnects. A new task for each request
/// would be simpler, but was measured to halve the throughput.
pub(crate) struct Detached<T: Send + 'static> {
    future: Option<BoxFuture<'static, T>>,
    /// The Tokio runtime and the span in which the future was polled first. If the client
    /// disconnects, the future continues there.
    context: Option<(Handle, Span)>,
}

impl<T: Send + 'static> Detached<T> {
    pub(crate) fn new(future: impl Future<Output = T> + Send + 'static) -> Self {
        Self {
            future: Some(Box::pin(future)),
            context: None,
        }
    }

    /// Drops the future, which then does not continue.
    pub(crate) fn cancel(&mut self) {
        self.future = None;
    }

    /// If the future has begun and not ended, passes it to `wrap`, and runs the result in a new
    /// task.
    pub(crate) fn spawn<F>(&mut self, wrap: impl FnOnce(BoxFuture<'static, T>) -> F)
    where
        F: Future<Output: Send> + Send + 'static,
    {
        if let (Some(future), Some((runtime, span))) = (self.future.take(), self.context.take()) {
            drop(runtime.spawn(wrap(future).instrument(span)));
        }
    }
}

impl<T: Send + 'static> Future for Detached<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        // The future is taken out while it is polled. If it panics, it is not put back, so it is
        // never polled again.
        let Some(mut future) = self.future.take() else {
            return Poll::Pending;
        };
        let poll = future.as_mut().poll(cx);
        if poll.is_pending() {
            self.future = Some(future);
            if self.context.is_none() {
                self.context = Handle::try_current().ok().zip(Some(Span::current()));
            }
        }
        poll
    }
}

impl<T: Send + 'static> Drop for Detached<T> {
    fn drop(&mut self) {
        self.spawn(identity);
    }
}
