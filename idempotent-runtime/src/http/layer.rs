//! The same protection as `#[idempotent]`, as a tower layer.

use std::{
    convert::Infallible,
    fmt, mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use axum::{
    BoxError,
    body::Body,
    extract::{FromRequest, Request},
    http::response::Parts,
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use tower_layer::Layer;
use tower_service::Service;

use super::{
    FromArguments, HandlerCall, HandlerFuture, Idempotent, Options, VerdictRule,
    context::BelowLayer, returned::ResultKind,
};
use crate::{
    error::{Error, ErrorKind},
    runtime::{IdempotencyRuntime, VerdictFn},
    settings::{LEASE_BOUNDS, OnStoreFailure, RETENTION_BOUNDS, WAIT_BOUNDS, in_bounds},
    verdict::Verdict,
};

/// Protects all routes below it. **Authentication must run outside this layer.**
///
/// A retry gets the stored response before any layer or extractor below this layer sees the
/// request. Authentication below the layer would therefore not run for a replay.
///
/// Do not put a handler with [`#[idempotent]`](macro@crate::idempotent) below the layer, because a
/// replay would skip its extractors too. Requests to such a handler get a 500, which is never
/// stored. To fix this, take its route out of the layer. Removing the attribute instead is safe
/// only if authentication runs outside the layer.
///
/// ```
/// use axum::{Router, routing::post};
/// use idempotent_runtime::{Caller, IdempotencyLayer, IdempotencyRuntime};
/// use std::time::Duration;
///
/// # let authentication = tower::layer::util::Identity::new();
/// let runtime = IdempotencyRuntime::in_memory(Caller::subject());
/// let idempotency = IdempotencyLayer::new(runtime)
///     .required()
///     .try_retention(Duration::from_hours(48))?;
/// let app: Router = Router::new()
///     .route("/orders", post(|body: String| async move { body }))
///     .route_layer(idempotency)
///     .route_layer(authentication);
/// # drop(app);
/// # Ok::<(), idempotent_runtime::Error>(())
/// ```
///
/// | use | for |
/// |---|---|
/// | `#[idempotent]` | a handler. Only the attribute has `key`, `compare`, `subject` and `transaction` |
/// | `IdempotencyLayer` | a closure, a generated HTTP router, or routes with a layer that commits their transaction |
///
/// - Add the layer with `route_layer`, so that it sees only requests that have a route. **That
///   leaves a `fallback` handler unprotected, and nothing is logged.** To protect a fallback, add
///   both this layer and your authentication with `layer`, after the fallback.
/// - Timeouts, compression, body limits and `CatchPanicLayer` belong outside: see
///   [the order of layers](crate::guide::layers).
/// - By default a 2xx is stored. A 408 or 504 is an unknown outcome, because the handler may have
///   been cancelled. Any other response frees the key. A [`Verdict`] changes this.
/// - Keep a batch route (one that dispatches several inner requests) out of the layer if it copies
///   its request extensions to the inner requests.
/// - A gRPC request with a key is rejected. For gRPC, JSON-RPC, MCP and GraphQL, use
///   [`handle_rpc`](crate::guide::rpc) instead of this layer.
#[derive(Clone)]
#[must_use = "a layer has no effect until it is added to a router"]
pub struct IdempotencyLayer {
    runtime: Option<IdempotencyRuntime>,
    name: Option<String>,
    ignore: Vec<String>,
    verdict: Option<Arc<VerdictFn>>,
    /// The options that borrow nothing.
    options: Options<'static>,
}

impl Default for IdempotencyLayer {
    /// Returns a layer that finds its runtime as the attribute does: in an `Extension` outside the
    /// layer, or else the [installed](IdempotencyRuntime::install) one.
    #[track_caller]
    fn default() -> Self {
        Self {
            runtime: None,
            name: None,
            ignore: Vec::new(),
            verdict: None,
            options: Options::new("IdempotencyLayer"),
        }
    }
}

impl IdempotencyLayer {
    /// Returns a layer that uses `runtime`. The settings of the runtime are the defaults of all
    /// options.
    #[track_caller]
    pub fn new(runtime: IdempotencyRuntime) -> Self {
        Self {
            runtime: Some(runtime),
            ..Self::default()
        }
    }

    /// Rejects a POST, PUT, PATCH or DELETE request without a key. While the store is down,
    /// requests get a 503, whatever `on_store_failure` says in the settings.
    pub fn required(mut self) -> Self {
        self.options.required = true;
        self
    }

    /// Declares that the routes commit their responses in
    /// [their own transactions](crate::guide::own_transaction), with
    /// [`prepare_record`](crate::IdempotencyContext::prepare_record).
    ///
    /// The store of the runtime must be a [`PostgresStore`](crate::PostgresStore). Otherwise a
    /// request with a key gets a 500. While the store is down, such a request gets a 503, whatever
    /// [`on_store_failure`](Self::on_store_failure) says.
    ///
    /// With this option, the [lease](Self::try_lease) is 10 seconds and the [wait](Self::try_wait)
    /// is 11 seconds, unless you set them on the layer or in the settings. A 408 or 504 counts as
    /// an ordinary error instead of an unknown outcome, so it frees the key unless the handler has
    /// committed its record.
    ///
    /// A success without `prepare_record` is logged as an error. So keep other routes out of this
    /// layer, and return [`Verdict::Release`] from a branch that writes nothing.
    #[cfg(feature = "postgres")]
    pub fn own_transaction(mut self) -> Self {
        self.options.own_transaction = true;
        self
    }

    /// Treats all clients as one caller, and requires each key to be a random UUID. Anybody who
    /// knows a key can then get its response, so the key is a secret: see the guide on
    /// [guests](crate::guide::callers#guests).
    pub fn shared_scope(mut self) -> Self {
        self.options.shared_scope = true;
        self
    }

    /// Scopes keys by this name instead of by the route. You can then rename the route later, and a
    /// late retry still does not run the handler again. However, if you add or change the name
    /// itself, retries of earlier requests do run again.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Configuration`] if the name is blank.
    pub fn try_name(mut self, name: impl Into<String>) -> Result<Self, Error> {
        let name = name.into();
        if name.trim().is_empty() {
            let message = "`IdempotencyLayer::try_name` is empty: pass a name, or remove the call";
            return Err(Error::new(ErrorKind::Configuration, message));
        }
        self.name = Some(name);
        Ok(self)
    }

    /// Adds to the list of JSON fields that a retry may change. Name each field with a JSON pointer
    /// (RFC 6901), such as `/sentAt`.
    ///
    /// A JSON body over Axum's `DefaultBodyLimit` then gets a 413. To raise that limit, set it
    /// outside of this layer.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Configuration`] if a pointer is empty or malformed.
    pub fn try_ignore(
        mut self,
        pointers: impl IntoIterator<Item: Into<String>>,
    ) -> Result<Self, Error> {
        for pointer in pointers {
            let pointer: String = pointer.into();
            let mut escapes = pointer.split('~').skip(1);
            if !pointer.starts_with('/') || !escapes.all(|rest| rest.starts_with(['0', '1'])) {
                let message = format!(
                    "`IdempotencyLayer::try_ignore` has {pointer:?}, which is not a JSON pointer \
                     to a field: start with `/`, and write `~0` for `~`"
                );
                return Err(Error::new(ErrorKind::Configuration, message));
            }
            self.ignore.push(pointer);
        }
        Ok(self)
    }

    /// Decides which responses are stored, unless a response carries its own [`Verdict`].
    ///
    /// **Your function also decides the verdict for a 408 and a 504**, which can mean that a
    /// timeout has cancelled the handler halfway. Return `Verdict::Release` for these statuses only
    /// if it is safe to run such a handler again. Any other 5xx can hide an effect too, if the
    /// handler returns it after a failed call or write. Such a handler must return
    /// [`Verdict::OutcomeUnknown`] itself: see
    /// [unknown outcomes](crate::guide::guarantees#unknown-outcomes).
    ///
    /// Do not return `OutcomeUnknown` for every 5xx. That blocks the key after a harmless 503, and
    /// if you reuse the function for a handler with `transaction`, this verdict commits the writes
    /// that the handler has made before it failed.
    ///
    /// ```
    /// use idempotent_runtime::{Caller, IdempotencyLayer, IdempotencyRuntime, Verdict};
    ///
    /// # let runtime = IdempotencyRuntime::in_memory(Caller::shared());
    /// let layer = IdempotencyLayer::new(runtime);
    /// let layer = layer.verdict(|response| match response.status.as_u16() {
    ///     200..=299 | 303 => Verdict::Store,
    ///     408 | 504 => Verdict::OutcomeUnknown,
    ///     _ => Verdict::Release,
    /// });
    /// # drop(layer);
    /// ```
    pub fn verdict(mut self, verdict: impl Fn(&Parts) -> Verdict + Send + Sync + 'static) -> Self {
        self.verdict = Some(Arc::new(verdict));
        self
    }

    /// How long a response is stored.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Configuration`] unless the time is between 1 hour and 1 week.
    pub fn try_retention(mut self, time: Duration) -> Result<Self, Error> {
        let time = in_bounds("IdempotencyLayer::try_retention", time, RETENTION_BOUNDS)?;
        self.options.retention = Some(time);
        Ok(self)
    }

    /// How long a duplicate waits for the first request.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Configuration`] if the time is longer than 60 s.
    pub fn try_wait(mut self, time: Duration) -> Result<Self, Error> {
        self.options.wait = Some(in_bounds("IdempotencyLayer::try_wait", time, WAIT_BOUNDS)?);
        Ok(self)
    }

    /// How long a key stays claimed if the process dies while its handler is running.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Configuration`] unless the time is between 1 s and 1 h.
    pub fn try_lease(mut self, time: Duration) -> Result<Self, Error> {
        self.options.lease = Some(in_bounds(
            "IdempotencyLayer::try_lease",
            time,
            LEASE_BOUNDS,
        )?);
        Ok(self)
    }

    /// What happens to a request while the store is down. Default:
    /// [`Settings::on_store_failure`](crate::Settings::on_store_failure).
    pub fn on_store_failure(mut self, choice: OnStoreFailure) -> Self {
        self.options.on_store_failure = Some(choice);
        self
    }

    async fn handle<S>(&self, mut request: Request, mut inner: S) -> Response
    where
        S: Service<Request, Response = Response, Error = Infallible, Future: Send> + Send + 'static,
    {
        if let Some(runtime) = &self.runtime {
            request.extensions_mut().insert(runtime.clone());
        }
        let request = match Idempotent::<Request>::from_request(request, &()).await {
            Ok(request) => request,
            Err(response) => return response,
        };
        let ignore: Vec<&str> = self.ignore.iter().map(String::as_str).collect();
        let options = Options {
            name: self.name.as_deref(),
            ignore: &ignore,
            verdict: &VerdictRule::Layer {
                function: self.verdict.clone(),
                has_own_transaction: self.options.own_transaction,
            },
            ..self.options
        };
        let run: HandlerFuture<_> =
            HandlerFuture::new(&options, request, |mut request: Request, _| {
                request.extensions_mut().insert(BelowLayer);
                HandlerCall {
                    values: FromArguments::default(),
                    transaction: None,
                    result_kind: |_| ResultKind::Ok,
                    future: Box::pin(async move { inner.call(request).await.into_response() }),
                }
            });
        run.await.into_response()
    }
}

impl fmt::Debug for IdempotencyLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IdempotencyLayer")
            .field("runtime", &self.runtime)
            .field("name", &self.name)
            .field("ignore", &self.ignore)
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}

impl<S> Layer<S> for IdempotencyLayer {
    type Service = IdempotencyService<S>;

    fn layer(&self, inner: S) -> IdempotencyService<S> {
        IdempotencyService {
            inner,
            layer: Arc::new(self.clone()),
        }
    }
}

/// The service of an [`IdempotencyLayer`]. Requests can have any body.
///
/// The inner service must return Axum's [`Response`], and must turn its errors into responses, as
/// every route of Axum does. So the layer does not compile on a router of another Axum version,
/// whose routes it could not tell apart. If a layer directly below this one changes the type of the
/// body, put `.map_response(IntoResponse::into_response)` between the two.
#[derive(Debug, Clone)]
pub struct IdempotencyService<S> {
    inner: S,
    layer: Arc<IdempotencyLayer>,
}

impl<S> IdempotencyService<S> {
    /// Returns a reference to the inner service.
    pub fn get_ref(&self) -> &S {
        &self.inner
    }

    /// Returns a mutable reference to the inner service.
    pub fn get_mut(&mut self) -> &mut S {
        &mut self.inner
    }

    /// Returns the inner service, which is no longer guarded.
    pub fn into_inner(self) -> S {
        self.inner
    }
}

impl<S, B> Service<Request<B>> for IdempotencyService<S>
where
    S: Service<Request, Response = Response, Error = Infallible, Future: Send>
        + Clone
        + Send
        + 'static,
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    type Response = Response;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        // The clone may not be ready, so this request takes the service that is.
        let clone = self.clone();
        let Self { inner, layer } = mem::replace(self, clone);
        let request = request.map(Body::new);
        ResponseFuture(Box::pin(async move { layer.handle(request, inner).await }))
    }
}

/// The future of an [`IdempotencyService`].
#[must_use = "futures do nothing unless you `.await` or poll them"]
pub struct ResponseFuture(BoxFuture<'static, Response>);

impl Future for ResponseFuture {
    type Output = Result<Response, Infallible>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().poll(cx).map(Ok)
    }
}

impl fmt::Debug for ResponseFuture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ResponseFuture").finish_non_exhaustive()
    }
}
