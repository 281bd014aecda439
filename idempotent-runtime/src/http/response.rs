//! Records responses, and replays them.

use std::{mem, pin::pin, sync::Once, time::Duration};

use axum::{
    body::Body,
    http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header},
    response::Response,
};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use http_body::{Body as _, Frame};
use http_body_util::{BodyStream, StreamBody};

use super::{
    body::{Buffer, End, has_content_type},
    problem::{Problem, reject},
};
use crate::{
    clock,
    engine::{Rejection, Request},
    metrics::RouteMetrics,
    record::{Record, RecordedResponse},
    runtime::Runtime,
};

/// The timeout for reading a response body before it is sent to the client. If the body takes
/// longer, the response is sent, but its body is not recorded.
const BODY_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for a body of unknown length, which may be a stream without an end.
const STREAM_TIMEOUT: Duration = Duration::from_millis(100);

/// Reads the body of a response, to record it. The response stays the same for the client. Returns
/// `None` if the body cannot be recorded.
pub(super) async fn read_body(response: &mut Response, request: &Request) -> Option<Bytes> {
    let limit = request.engine.settings.max_response_bytes;
    let mut body = mem::take(response.body_mut());
    if matches!(
        response.status(),
        StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED
    ) {
        // HTTP allows no body in these responses, so the client never gets one.
        body = Body::empty();
    }
    let size = body.size_hint();
    if size.lower() > limit as u64 {
        *response.body_mut() = body;
        return unreplayable("too_large", request);
    }
    if has_content_type(response.headers(), "text/event-stream") {
        *response.body_mut() = body;
        return unreplayable("unknown_length", request);
    }
    let timeout = size.exact().map_or(STREAM_TIMEOUT, |_| BODY_TIMEOUT);
    let mut buffer = Buffer::new(limit, &body);
    // Nearly every body is in memory already, so it is first read without a timer.
    let mut end = buffer.read(&mut body).now_or_never();
    if end.is_none() {
        end = clock::within(timeout, pin!(buffer.read(&mut body))).await;
    }
    let bytes = buffer.into_bytes();
    if let Some(End::Complete(None)) = end {
        // Copied, because these bytes may be a small part of a large buffer. The record would keep
        // the whole buffer in memory.
        let record = Some(Bytes::copy_from_slice(&bytes));
        *response.body_mut() = Body::from(bytes);
        return record;
    }
    let reason = match end {
        Some(End::TooLarge(_)) => "too_large",
        _ => "unknown_length",
    };
    *response.body_mut() = continue_body(bytes, end, body);
    unreplayable(reason, request)
}

/// Joins the part of a body that was read, `bytes`, with the rest.
fn continue_body(bytes: Bytes, end: Option<End>, body: Body) -> Body {
    let (next, rest) = match end {
        Some(End::Complete(trailers)) => (trailers.map(|it| Ok(Frame::trailers(it))), None),
        Some(End::Failed(error)) => (Some(Err(error)), None),
        Some(End::TooLarge(data)) => (Some(Ok(Frame::data(data))), Some(BodyStream::new(body))),
        None => (None, Some(BodyStream::new(body))),
    };
    let read = [Some(Ok(Frame::data(bytes))), next];
    let rest = stream::iter(rest).flatten();
    Body::new(StreamBody::new(
        stream::iter(read.into_iter().flatten()).chain(rest),
    ))
}

fn unreplayable(reason: &'static str, request: &Request) -> Option<Bytes> {
    static LOGGED: Once = Once::new();
    request.policy.metrics.unreplayable(reason);
    LOGGED.call_once(|| {
        tracing::warn!(
            key = %request.key,
            reason,
            "the body of a response is not recorded, so a retry of its request gets a 409: the response is larger than `max_response_bytes`, is an event stream, has trailers, or was not complete in time. Further cases are not logged, but counted by the metric `idempotency.unreplayable`"
        );
    });
    None
}

/// Returns the headers that a replay sends again. Leaves out headers that belong only to the first
/// response, such as `Date` and `Set-Cookie`.
pub(super) fn recorded_headers(headers: &HeaderMap) -> Box<[(HeaderName, HeaderValue)]> {
    let has_connection = headers.contains_key(header::CONNECTION);
    let mut recorded = Vec::with_capacity(headers.len());
    for (name, value) in headers {
        if is_transient(name) || has_connection && is_named_by_connection(headers, name) {
            continue;
        }
        // The value may be a slice of a large network buffer, which would stay in memory with it.
        // So it is copied.
        let mut copy = HeaderValue::from_bytes(value.as_bytes()).unwrap_or_else(|_| value.clone());
        copy.set_sensitive(value.is_sensitive());
        recorded.push((name.clone(), copy));
    }
    recorded.into_boxed_slice()
}

/// True if the header `Connection` contains `name`. Then the header `name` belongs to one
/// connection, and is not recorded.
fn is_named_by_connection(headers: &HeaderMap, name: &HeaderName) -> bool {
    let lines = headers.get_all(header::CONNECTION).iter();
    let mut names = lines.flat_map(|line| line.as_bytes().split(|&byte| byte == b','));
    names.any(|other| {
        other
            .trim_ascii()
            .eq_ignore_ascii_case(name.as_str().as_bytes())
    })
}

fn is_transient(name: &HeaderName) -> bool {
    const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
    const PROXY_CONNECTION: HeaderName = HeaderName::from_static("proxy-connection");
    [
        header::SET_COOKIE,
        header::WWW_AUTHENTICATE,
        header::DATE,
        header::CONTENT_LENGTH,
        // These headers belong to one connection (RFC 9110, section 7.6.1).
        header::CONNECTION,
        KEEP_ALIVE,
        PROXY_CONNECTION,
        header::PROXY_AUTHENTICATE,
        header::PROXY_AUTHORIZATION,
        header::TE,
        header::TRAILER,
        header::TRANSFER_ENCODING,
        header::UPGRADE,
    ]
    .contains(name)
}

/// The `Accept-Encoding` headers of a request (RFC 9110, section 12.5.3).
pub(super) struct AcceptEncoding(Vec<HeaderValue>);

impl AcceptEncoding {
    pub(super) fn of(headers: &HeaderMap) -> Self {
        Self(
            headers
                .get_all(header::ACCEPT_ENCODING)
                .iter()
                .cloned()
                .collect(),
        )
    }

    /// A request without the header accepts no compression. The RFC allows any coding then, but
    /// such clients usually cannot decode one.
    fn accepts(&self, record: &RecordedResponse) -> bool {
        record
            .headers
            .iter()
            .filter(|(name, _)| name == header::CONTENT_ENCODING)
            .flat_map(|(_, value)| list_items(value))
            .filter(|coding| !coding.eq_ignore_ascii_case("identity"))
            .all(|coding| self.weight(coding).or_else(|| self.weight("*")) > Some(0.0))
    }

    /// Returns the `q` of a coding, or `None` if the request does not name the coding.
    fn weight(&self, coding: &str) -> Option<f32> {
        let (_, parameter) = self
            .0
            .iter()
            .flat_map(list_items)
            .map(|item| item.split_once(';').unwrap_or((item, "q=1")))
            .find(|(name, _)| name.trim().eq_ignore_ascii_case(coding))?;
        let (_, weight) = parameter.split_once('=').unwrap_or_default();
        Some(weight.trim().parse().unwrap_or(0.0))
    }
}

fn list_items(value: &HeaderValue) -> impl Iterator<Item = &str> {
    let items = value.to_str().unwrap_or_default().split(',');
    items.map(str::trim).filter(|item| !item.is_empty())
}

/// Returns the recorded response, with the header that marks a replay. If the record has no
/// response, or the client cannot decode it, the client gets a 409.
pub(super) fn replay(
    record: &Record,
    encodings: &AcceptEncoding,
    runtime: &Runtime,
    metrics: &RouteMetrics,
) -> Response {
    let Some(record) = record.response() else {
        return reject(Rejection::OutcomeUnknown, runtime, metrics);
    };
    let Some(body) = record.body.as_ref().filter(|_| encodings.accepts(record)) else {
        metrics.conflict("response_unavailable");
        return Problem::ResponseUnavailable(record).response(Some(runtime));
    };
    metrics.replayed();
    let mut response = Response::new(Body::from(body.clone()));
    *response.status_mut() = record.status;
    // This fails for a very large number of headers. They still fit into an empty map, because they
    // come from a map of the same type.
    let mut headers = HeaderMap::try_with_capacity(record.headers.len() + 2).unwrap_or_default();
    for (name, value) in &record.headers {
        headers.append(name.clone(), value.clone());
    }
    let replayed = HeaderValue::from_static("true");
    headers.insert(runtime.settings.replay_header.clone(), replayed);
    *response.headers_mut() = headers;
    response
}
