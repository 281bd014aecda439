//! The extractor of the last argument of a handler. It reads the key and the body, and then
//! extracts the argument.

use std::{fmt, future::ready, marker::PhantomData, ops::Deref, pin::pin};

use axum::{
    body::Body,
    extract::{FromRequest, Request},
    http::{HeaderMap, HeaderName, Method, request::Parts},
    response::{IntoResponse, Response},
};
use futures_util::{
    TryFutureExt,
    future::{Either, select},
};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt, Full};

use super::{
    IdempotencyContext,
    context::BelowLayer,
    problem::{Problem, no_runtime, reject_grpc, warn_of_missing_runtime},
    request::KeyedRequest,
    upload::{UploadTimeout, is_stalled},
};
use crate::{
    body::{BodySender, Buffer, End, Limits, has_content_type, is_over_limit},
    key::KeySource,
    protocol::UNFINISHED_HEADER,
    runtime::{self, IdempotencyRuntime, Runtime, key_header},
};

/// Finding out the limit of Axum's extractors takes time, so it is done only for a body that is
/// longer than this. If the extractor has a lower limit, it rejects the body itself.
const SMALL_BODY: usize = 1024;

/// The last argument of an `#[idempotent]` handler. The attribute wraps the argument in this type.
///
/// This extracts the original argument, an `L`, and reads the idempotency key of the request. To
/// call the handler in a unit test, wrap its last argument with `.into()`. If the handler has no
/// arguments, pass `().into()`. Then [`into_inner`](crate::handler::HandlerFuture::into_inner)
/// returns the future of the handler itself:
///
/// ```
/// use axum::Json;
/// use idempotent_runtime::idempotent;
///
/// #[idempotent]
/// async fn double(Json(n): Json<u32>) -> Json<u32> {
///     Json(n * 2)
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// let Json(n) = double(Json(21).into()).into_inner().await;
/// assert_eq!(n, 42);
/// # }
/// ```
///
/// `KEY_IS_ARGUMENT` is true if the attribute has the option `key`. Then the request needs no
/// header with a key. This parameter is
/// [exempt from semantic versioning](crate::handler#stability).
pub struct Idempotent<L, const KEY_IS_ARGUMENT: bool = false> {
    pub(super) inner: L,
    pub(super) key: Key,
}

/// The idempotency key of a request.
pub(super) enum Key {
    /// An [`IdempotencyLayer`](crate::IdempotencyLayer) around the handler has used the key of this
    /// request.
    UsedByLayer(Option<IdempotencyRuntime>),
    /// The request has a method that is not guarded, or a test has called the handler directly.
    NotNeeded(Option<IdempotencyContext>),
    /// The request has no key.
    Absent {
        /// Writes the error response if the handler requires a key.
        runtime: Option<IdempotencyRuntime>,
        context: Option<IdempotencyContext>,
        /// A header that the client probably meant as its key.
        other_header: Option<HeaderName>,
    },
    Present(Box<KeyedRequest>),
}

impl<L: fmt::Debug, const K: bool> fmt::Debug for Idempotent<L, K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl<L, const K: bool> From<L> for Idempotent<L, K> {
    fn from(inner: L) -> Self {
        Self {
            inner,
            key: Key::NotNeeded(None),
        }
    }
}

impl<L, const K: bool> Deref for Idempotent<L, K> {
    type Target = L;

    fn deref(&self) -> &L {
        &self.inner
    }
}

/// `typed_post(handler)` takes the route from the first argument of the handler. The attribute
/// wraps the last argument. If this is also the first one, the wrapper must have the route too.
#[cfg(feature = "axum-extra-0_12")]
impl<P: axum_extra::routing::TypedPath, const K: bool> axum_extra::routing::TypedPath
    for Idempotent<P, K>
{
    const PATH: &'static str = P::PATH;
}

#[cfg(feature = "axum-extra-0_12")]
impl<P: axum_extra::routing::TypedPath, const K: bool> fmt::Display for Idempotent<P, K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

/// Axum's marker type `M` says whether an extractor reads the body. [`Idempotent`] needs a marker
/// type of its own, because with `M` its implementation would overlap with one in Axum.
#[derive(Debug)]
pub struct Via<M>(PhantomData<M>);

#[diagnostic::do_not_recommend]
impl<S, M, L, const K: bool> FromRequest<S, Via<M>> for Idempotent<L, K>
where
    L: FromRequest<S, M> + Send,
    S: Send + Sync,
{
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        let key_source = if K {
            KeySource::Argument
        } else {
            KeySource::Header
        };
        #[cfg(feature = "testing")]
        super::observer::RouteObserver::notify(&request, key_source);
        if let Some(key) = without_key(&request, key_source) {
            return extract(with_requested_timeout(request), key, state).await;
        }
        let (mut parts, body) = request.into_parts();
        let mut keyed = read_head(&mut parts, &body, key_source)?;
        let mut body = UploadTimeout(keyed.runtime.settings.upload_timeout).apply(body);
        if keyed.is_large {
            return extract_large(parts, body, keyed, state).await;
        }
        if key_source == KeySource::Header {
            read_body(&mut body, &mut keyed).await?;
        }
        extract(Request::from_parts(parts, body), Key::Present(keyed), state).await
    }
}

/// Runs the wrapped extractor.
async fn extract<S, M, L, const K: bool>(
    request: Request,
    key: Key,
    state: &S,
) -> Result<Idempotent<L, K>, Response>
where
    L: FromRequest<S, M>,
{
    let inner = L::from_request(request, state)
        .await
        .map_err(IntoResponse::into_response)?;
    Ok(Idempotent { inner, key })
}

/// A request without a key has an upload timeout only if its handler has a transaction.
fn with_requested_timeout(request: Request) -> Request {
    match request.extensions().get::<UploadTimeout>() {
        Some(&timeout) => request.map(|body| timeout.apply(body)),
        None => request,
    }
}

/// Returns the reason why a request has no key for this handler, such as its method. Returns `None`
/// if the request may have a key.
fn without_key(request: &Request, key_source: KeySource) -> Option<Key> {
    let runtime = runtime::of(request.extensions());
    if runtime.is_none() {
        warn_of_missing_runtime();
    }
    let context = || IdempotencyContext::requested(request.headers(), request.extensions());
    if request.extensions().get::<BelowLayer>().is_some() {
        if let Some(context) = context() {
            context.mark_guarded_twice();
        }
        return Some(Key::UsedByLayer(request.extensions().get().cloned()));
    }
    // Some providers call back with GET, and a route may accept any method.
    if key_source == KeySource::Argument {
        return None;
    }
    // A WebSocket over HTTP/2 begins with `CONNECT`.
    if request.method().is_safe() || request.method() == Method::CONNECT {
        return Some(Key::NotNeeded(context()));
    }
    if request.headers().contains_key(key_header(runtime)) {
        return None;
    }
    Some(Key::Absent {
        runtime: request.extensions().get().cloned(),
        context: context(),
        other_header: runtime.and_then(|runtime| other_key_header(request.headers(), runtime)),
    })
}

/// Finds a header such as `X-Idempotency-Key` or `Idempotence-Token` that the runtime does not
/// know.
fn other_key_header(headers: &HeaderMap, runtime: &Runtime) -> Option<HeaderName> {
    let is_known = |name: &HeaderName| {
        *name == runtime.settings.replay_header
            || *name == UNFINISHED_HEADER
            || runtime.scope_headers.contains(name)
    };
    headers
        .keys()
        // The name goes into the log, and any client can choose it.
        .filter(|name| name.as_str().len() <= 64)
        .find(|name| name.as_str().contains("idempoten") && !is_known(name))
        .cloned()
}

/// Reads everything but the body of a request with a key.
fn read_head(
    parts: &mut Parts,
    body: &Body,
    key_source: KeySource,
) -> Result<Box<KeyedRequest>, Response> {
    let Some(runtime) = runtime::of(&parts.extensions).cloned() else {
        return Err(no_runtime(&parts.method, &parts.extensions));
    };
    if has_content_type(&parts.headers, "application/grpc") {
        return Err(reject_grpc(&parts.extensions, &runtime));
    }
    let max_request_bytes = runtime.settings.max_request_bytes;
    let context = IdempotencyContext::for_run(parts);
    let mut keyed = KeyedRequest::read(runtime, parts, context, key_source)?;
    if key_source == KeySource::Argument {
        // With the option `key`, such as `key = event.id`, the body is not compared. So the
        // extractor reads it directly, as if there were no attribute.
        return Ok(keyed);
    }
    let length = body.size_hint().exact();
    let is_within = |limit: usize| length.is_some_and(|length| length <= limit as u64);
    keyed.body_limit = SMALL_BODY.min(max_request_bytes);
    if !is_within(keyed.body_limit) {
        let limits = Limits::of(&parts.extensions, max_request_bytes);
        if length.is_some() && !is_within(limits.max) {
            return Err(too_large(limits.max, &keyed));
        }
        keyed.body_limit = limits.extractor.min(limits.max);
        if !is_within(keyed.body_limit) {
            // The body may be too large for the extractor. So it is not read in advance:
            // `extract_large` lets the extractor read it, and keeps a copy for the fingerprint.
            keyed.is_large = true;
            keyed.body_limit = limits.max;
        }
    }
    Ok(keyed)
}

/// Reads a body for the fingerprint, and replaces it by a copy for the extractor. For a large body,
/// [`extract_large`] is called instead.
async fn read_body(body: &mut Body, keyed: &mut KeyedRequest) -> Result<(), Response> {
    let mut buffer = Buffer::new(keyed.body_limit, body);
    let trailers = match buffer.read(body).await {
        End::Complete(trailers) => trailers,
        // The `Content-Length` of this body was within the limit, but the body is longer.
        End::TooLarge(_) => return Err(Problem::BodyOverLimit.response(Some(&keyed.runtime))),
        End::Failed(error) => return Err(unreadable(&error, keyed)),
    };
    keyed.body = buffer.into_bytes();
    let copy = Full::new(keyed.body.clone());
    *body = match trailers {
        None => Body::new(copy),
        Some(trailers) => Body::new(copy.with_trailers(ready(Some(Ok(trailers))))),
    };
    Ok(())
}

/// Lets the extractor read a body that is large or has no known length, and keeps a copy.
async fn extract_large<S, M, L, const K: bool>(
    parts: Parts,
    mut body: Body,
    mut keyed: Box<KeyedRequest>,
    state: &S,
) -> Result<Idempotent<L, K>, Response>
where
    L: FromRequest<S, M>,
{
    let limit = keyed.body_limit;
    let read_ahead = Limits::of(&parts.extensions, limit).read_ahead;
    let mut buffer = Buffer::new(limit, &body);
    let (sender, copy) = BodySender::new();
    let extraction = L::from_request(Request::from_parts(parts, copy), state);
    let mut extraction = pin!(extraction.map_err(IntoResponse::into_response));
    let first = {
        let copying = pin!(sender.copy(&mut body, &mut buffer));
        match select(extraction.as_mut(), copying).await {
            Either::Left((argument, _)) => Either::Left(argument),
            Either::Right((end, _)) => Either::Right(end),
        }
    };
    let inner = match first {
        // The extractor has returned before the end of the body. Its value may contain the body as
        // a stream, so the rest of the body is sent to this stream.
        Either::Left(argument) => {
            let inner = argument?;
            let start = buffer.len();
            buffer.lower_limit(read_ahead);
            let trailers = match buffer.read(&mut body).await {
                End::Complete(trailers) => trailers,
                End::TooLarge(_) => return Err(too_large(read_ahead, &keyed)),
                End::Failed(error) => return Err(unreadable(&error, &keyed)),
            };
            keyed.body = buffer.into_bytes();
            let rest = Frame::data(keyed.body.slice(start..));
            sender.finish(
                [Some(rest), trailers.map(Frame::trailers)]
                    .into_iter()
                    .flatten()
                    .map(Ok),
            );
            inner
        }
        Either::Right(End::Complete(_)) => {
            keyed.body = buffer.into_bytes();
            drop(sender);
            extraction.await?
        }
        Either::Right(End::TooLarge(_)) => return Err(too_large(limit, &keyed)),
        // The extractor would answer with a 400, which clients do not retry.
        Either::Right(End::Failed(error)) if is_stalled(&error) => {
            return Err(unreadable(&error, &keyed));
        }
        Either::Right(End::Failed(error)) => {
            let response = unreadable(&error, &keyed);
            sender.finish([Err(error.into_inner())]);
            return Err(extraction.await.err().unwrap_or(response));
        }
    };
    let key = Key::Present(keyed);
    Ok(Idempotent { inner, key })
}

fn too_large(limit: usize, keyed: &KeyedRequest) -> Response {
    Problem::BodyTooLarge(limit).response(Some(&keyed.runtime))
}

fn unreadable(error: &axum::Error, keyed: &KeyedRequest) -> Response {
    let problem = if is_over_limit(error) {
        Problem::BodyOverLimit
    } else if is_stalled(error) {
        Problem::UploadStalled
    } else {
        Problem::BodyUnreadable
    };
    problem.response(Some(&keyed.runtime))
}
