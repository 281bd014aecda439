//! Reads bodies into memory.

use std::{convert::Infallible, error::Error, future::pending};

use axum::{
    BoxError, RequestExt,
    body::Body,
    extract::{DefaultBodyLimit, Request},
    http::{Extensions, HeaderMap, header},
};
use bytes::{Bytes, BytesMut};
use futures_util::stream;
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt, LengthLimitError, StreamBody};
use tokio::{
    sync::mpsc::{Sender, channel},
    task::yield_now,
};

/// The size limit of Axum's extractors, in bytes. The layer `DefaultBodyLimit` can change it.
const AXUM_LIMIT: usize = 2 << 20;

/// The part of a body that was read.
pub(crate) struct Buffer {
    /// The first piece of the body. It is copied only if a second piece follows.
    first: Option<Bytes>,
    rest: BytesMut,
    free: usize,
    /// The shortest length that the body can have, such as its `Content-Length`. If fewer bytes
    /// arrive, the body was cut off.
    length: u64,
}

/// Why the reading of a body has ended.
pub(crate) enum End {
    /// The body is complete. These are its trailers.
    Complete(Option<HeaderMap>),
    /// The body is larger than the limit. This is the first data that did not fit.
    TooLarge(Bytes),
    Failed(axum::Error),
}

impl Buffer {
    pub(crate) fn new(limit: usize, body: &Body) -> Self {
        Self {
            first: None,
            rest: BytesMut::new(),
            free: limit,
            length: body.size_hint().lower(),
        }
    }

    /// Over HTTP/2, a body that was cut off can end without an error.
    fn end(&self, trailers: Option<HeaderMap>) -> End {
        if (self.len() as u64) < self.length {
            return End::Failed(axum::Error::new("it has ended before its declared length"));
        }
        End::Complete(trailers)
    }

    /// Reads the rest of a body. If this future is dropped, the buffer keeps what was read.
    pub(crate) async fn read(&mut self, body: &mut Body) -> End {
        while !body.is_end_stream() {
            let frame = match body.frame().await {
                None => break,
                Some(Ok(frame)) => frame,
                Some(Err(error)) => return End::Failed(error),
            };
            match frame.into_data() {
                Ok(data) if data.len() > self.free => return End::TooLarge(data),
                // Endless empty frames never reach the size limit, so a timeout must get its turn.
                Ok(data) if data.is_empty() => yield_now().await,
                Ok(data) => self.push(data),
                Err(frame) => return self.end(frame.into_trailers().ok()),
            }
        }
        self.end(None)
    }

    /// Accepts no further data beyond a total of `limit` bytes.
    pub(crate) fn lower_limit(&mut self, limit: usize) {
        self.free = self.free.min(limit.saturating_sub(self.len()));
    }

    fn push(&mut self, data: Bytes) {
        self.free -= data.len();
        if self.first.is_none() && self.rest.is_empty() {
            self.first = Some(data);
            return;
        }
        if let Some(first) = self.first.take() {
            self.rest.extend_from_slice(&first);
        }
        self.rest.extend_from_slice(&data);
    }

    pub(crate) fn len(&self) -> usize {
        self.first.as_ref().map_or(self.rest.len(), Bytes::len)
    }

    pub(crate) fn into_bytes(self) -> Bytes {
        self.first.unwrap_or_else(|| self.rest.freeze())
    }
}

/// True if the `Content-Type` starts with `prefix`.
pub(crate) fn has_content_type(headers: &HeaderMap, prefix: &str) -> bool {
    headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.as_bytes().get(..prefix.len()))
        .is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
}

/// True if the body is larger than the limit of a layer around the handler.
pub(crate) fn is_over_limit(error: &axum::Error) -> bool {
    let mut cause: Option<&(dyn Error + 'static)> = Some(error);
    while let Some(error) = cause {
        if error.is::<LengthLimitError>() {
            return true;
        }
        cause = error.source();
    }
    false
}

/// The limits for the length of a request body, in bytes.
pub(crate) struct Limits {
    /// Axum's extractors reject a larger body.
    pub(crate) extractor: usize,
    /// This library rejects a larger body, even if the extractor accepts it.
    pub(crate) max: usize,
    /// The limit if the extractor leaves the body unread, so that this library reads it. It is the
    /// `DefaultBodyLimit` if the service has set one, and never more than `max`.
    pub(crate) read_ahead: usize,
}

impl Limits {
    /// `max` is `max_request_bytes`. If the service has raised Axum's `DefaultBodyLimit` above it,
    /// `max` is that limit.
    pub(crate) fn of(extensions: &Extensions, max_request_bytes: usize) -> Self {
        // Axum has no method that returns the limit of this route. So this code gives Axum an
        // endless body. Axum wraps the body with the limit, and the size hint of the wrapped body
        // is the limit.
        let endless = StreamBody::new(stream::pending::<Result<Frame<Bytes>, Infallible>>());
        let mut probe = Request::new(Body::new(endless));
        *probe.extensions_mut() = extensions.clone();
        let mut probe = probe.with_limited_body();
        let limit = probe.body().size_hint().upper();
        let extractor = limit.map_or(usize::MAX, |limit| {
            usize::try_from(limit).unwrap_or(usize::MAX)
        });
        let is_raised = limit.is_some() && extractor > AXUM_LIMIT;
        let max = if is_raised {
            extractor.max(max_request_bytes)
        } else {
            max_request_bytes
        };
        // The extension of the limit has a private type. If it exists, this replaces it.
        DefaultBodyLimit::disable().apply(&mut probe);
        let is_set = probe.extensions().len() == extensions.len();
        let read_ahead = if is_set { extractor.min(max) } else { max };
        Self {
            extractor,
            max,
            read_ahead,
        }
    }
}

/// Sends a body to the extractor of a handler while a copy is kept.
///
/// The body is read only as fast as the extractor asks for it. So an extractor with a lower limit
/// rejects a large body before it is in memory.
pub(crate) struct BodySender(Sender<Result<Frame<Bytes>, BoxError>>);

/// The channel has room for three frames: `copy` sends one at a time, and `finish` sends the rest
/// of the body and its trailers.
const MAX_FRAMES: usize = 3;

impl BodySender {
    pub(crate) fn new() -> (Self, Body) {
        let (sender, mut receiver) = channel(MAX_FRAMES);
        let frames = stream::poll_fn(move |cx| receiver.poll_recv(cx));
        (Self(sender), Body::new(StreamBody::new(frames)))
    }

    /// Passes `body` on to the extractor, and keeps a copy. The caller runs this future and the
    /// extractor at the same time, until one of them ends. If the extractor drops its body, this
    /// future waits forever, so that the extractor ends first.
    pub(crate) async fn copy(&self, body: &mut Body, copy: &mut Buffer) -> End {
        loop {
            // Waits until the extractor has taken every frame. Then all places in the channel are
            // free.
            let Ok(mut places) = self.0.reserve_many(MAX_FRAMES).await else {
                return pending().await;
            };
            let frame = match body.frame().await {
                None => return copy.end(None),
                Some(Ok(frame)) => frame,
                Some(Err(error)) => return End::Failed(error),
            };
            match frame.data_ref() {
                Some(data) if data.len() > copy.free => return End::TooLarge(data.clone()),
                Some(data) => copy.push(data.clone()),
                None => {}
            }
            if let Some(place) = places.next() {
                place.send(Ok(frame));
            }
        }
    }

    /// Sends the last frames to the extractor, and ends its body.
    pub(crate) fn finish(self, frames: impl IntoIterator<Item = Result<Frame<Bytes>, BoxError>>) {
        for frame in frames {
            // This fails if the extractor has dropped the body. Then nobody needs the frame.
            drop(self.0.try_send(frame));
        }
    }
}
