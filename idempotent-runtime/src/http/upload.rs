//! Ends a request body that stalls.
//!
//! A handler that streams its body holds its key meanwhile, and a timeout layer cannot cancel it.

use std::{
    error::Error,
    iter,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::{BoxError, body::Body};
use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use tokio::time::{Instant, Sleep, sleep};

/// The timeout restarts after this many bytes, so that a trickle of single bytes also ends.
const MIN_PROGRESS: usize = 1024;

/// Applies the setting `upload_timeout` to a body.
pub(super) fn with_timeout(body: Body, timeout: Duration) -> Body {
    if body.is_end_stream() {
        return body;
    }
    Body::new(TimedBody {
        inner: body,
        timeout,
        time_left: timeout,
        progress: 0,
        timer: None,
    })
}

#[derive(Debug, thiserror::Error)]
#[error("the client has sent less than {MIN_PROGRESS} bytes of the body within `upload_timeout`")]
struct UploadStalled;

pub(super) fn is_stalled(error: &(dyn Error + 'static)) -> bool {
    iter::successors(Some(error), |&error| error.source()).any(<dyn Error>::is::<UploadStalled>)
}

struct TimedBody {
    inner: Body,
    timeout: Duration,
    time_left: Duration,
    /// The bytes that have arrived since the timeout restarted.
    progress: usize,
    /// Runs only while the reader waits, so a slow handler does not count against the client.
    timer: Option<Pin<Box<Sleep>>>,
}

impl HttpBody for TimedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.get_mut();
        let Poll::Ready(frame) = Pin::new(&mut this.inner).poll_frame(cx) else {
            let timer = this
                .timer
                .get_or_insert_with(|| Box::pin(sleep(this.time_left)));
            ready!(timer.as_mut().poll(cx));
            this.inner = Body::empty();
            return Poll::Ready(Some(Err(UploadStalled.into())));
        };
        if let Some(timer) = this.timer.take() {
            this.time_left = timer.deadline().saturating_duration_since(Instant::now());
        }
        if let Some(Ok(frame)) = &frame {
            this.progress += frame.data_ref().map_or(0, Bytes::len);
        }
        if this.progress >= MIN_PROGRESS {
            this.progress = 0;
            this.time_left = this.timeout;
        }
        // Axum would not recognize the error of a body limit inside a further wrapper.
        // See https://github.com/tokio-rs/axum/pull/3858.
        Poll::Ready(frame).map_err(axum::Error::into_inner)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
