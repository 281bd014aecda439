//! The same protection as `#[idempotent]`, as a layer of a router.

use std::{
    convert::Infallible,
    mem,
    task::{Context, Poll},
    time::Duration,
};

use axum::{
    extract::{FromRequest, Request},
    http::response::Parts,
    response::Response,
};
use futures_util::future::BoxFuture;
use tower_layer::Layer;
use tower_service::Service;

use super::{FromArguments, Idempotent, Options, Run, context::BelowLayer};
use crate::{
    runtime::Verdict,
    settings::{MAX_RETENTION, OnLostRun, OnStoreFailure},
};

/// Protects all routes below it like [`#[idempotent]`](macro@crate::idempotent).
///
/// | use | for |
/// |---|---|
/// | `#[idempotent]` | a handler. Only the attribute has `key`, `compare`, `subject` and `transaction` |
/// | `IdempotencyLayer` | a closure, or the routes of a generated router. Also if a layer inside it changes the response or commits a transaction, because the final response is stored |
///
/// ```
/// use axum::{Router, routing::post};
/// use idempotent_runtime::IdempotencyLayer;
///
/// let app: Router = Router::new()
///     .route("/orders", post(|body: String| async move { body }))
///     .route_layer(IdempotencyLayer::new().required());
/// # drop(app);
/// ```
///
/// **Authentication must be in a layer around this one**:
/// `.route_layer(IdempotencyLayer::new()).layer(authentication)`. A retry gets the stored response,
/// and nothing below this layer sees the request, neither another layer nor an extractor.
///
/// Only a 2xx is stored. If the routes answer a success with a redirect, say so with
/// [`verdict`](Self::verdict).
///
/// Add it with `route_layer`, so that it is only used for requests that have a route. A handler
/// below it needs no `#[idempotent]`. An attribute without options is ignored there. One with
/// options is a mistake: requests get a 500, and the log names the options.
#[derive(Debug, Clone, Copy)]
#[must_use = "a layer has no effect until it is added to a router"]
pub struct IdempotencyLayer(&'static Options);

impl Default for IdempotencyLayer {
    fn default() -> Self {
        Self::new()
    }
}

/// Defines a method for each option, with the name of the option.
macro_rules! options {
    ($($(#[$doc:meta])* $name:ident = |$value:ident: $type:ty| $option:expr;)*) => {$(
        $(#[$doc])*
        pub fn $name(self, $value: $type) -> Self {
            Self::with(Options { $name: $option, given: &[stringify!($name)], ..*self.0 })
        }
    )*};
}

/// The options that [`#[idempotent]`](macro@crate::idempotent) has too.
impl IdempotencyLayer {
    /// A layer without options. The settings of the runtime apply.
    pub const fn new() -> Self {
        Self(
            const {
                &Options {
                    is_layer: true,
                    ..Options::new("IdempotencyLayer")
                }
            },
        )
    }

    /// A request needs options that live for ever, so their memory is never freed. Layers are only
    /// made at start-up.
    fn with(options: Options) -> Self {
        Self(Box::leak(Box::new(options)))
    }

    /// Refuses a POST, PUT, PATCH or DELETE request without a key. While the store is down,
    /// requests get a 503, whatever `on_store_failure` says in the settings.
    pub fn required(self) -> Self {
        Self::with(Options {
            required: true,
            given: &["required"],
            ..*self.0
        })
    }

    /// All callers share one scope, in which each key must be a random UUID. The key is then a
    /// secret: see the guide on [guests](crate::guide::settings#guests).
    pub fn shared_scope(self) -> Self {
        Self::with(Options {
            shared_scope: true,
            given: &["shared_scope"],
            ..*self.0
        })
    }

    options! {
        /// Keys belong to this name, not to the route. So you can rename the route later, and a
        /// late retry does not run the handler again. If you add or change the name, retries of
        /// earlier requests run again.
        name = |name: &'static str| Some(name);
        /// JSON pointers to the members that a retry may change.
        ignore = |pointers: &'static [&'static str]| pointers;
        /// Decides which responses are stored.
        verdict = |verdict: fn(&Parts) -> Verdict| Some(verdict);
        /// How long a response is stored, from 1 hour to 1 week.
        retention = |time: Duration| Some(time.clamp(Duration::from_hours(1), MAX_RETENTION));
        /// How long a duplicate waits for the first request, up to 60 s.
        wait = |time: Duration| Some(time.min(Duration::from_mins(1)));
        /// After this time the key is free again if the process has died. From 1 s to 1 h.
        lease = |time: Duration| Some(time.clamp(Duration::from_secs(1), Duration::from_hours(1)));
        /// What happens to a request while the store is down.
        on_store_failure = |choice: OnStoreFailure| Some(choice);
        /// What happens to a retry if the first run was lost in a crash.
        on_lost_run = |choice: OnLostRun| choice;
    }
}

impl<S> Layer<S> for IdempotencyLayer {
    type Service = IdempotencyService<S>;

    fn layer(&self, inner: S) -> IdempotencyService<S> {
        IdempotencyService {
            inner,
            options: self.0,
        }
    }
}

/// The service of an [`IdempotencyLayer`].
#[derive(Debug, Clone)]
pub struct IdempotencyService<S> {
    inner: S,
    options: &'static Options,
}

impl<S> Service<Request> for IdempotencyService<S>
where
    S: Service<Request, Response = Response, Error = Infallible, Future: Send>
        + Clone
        + Send
        + 'static,
{
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request) -> Self::Future {
        // The clone may not be ready, so this request takes the service that is.
        let clone = self.inner.clone();
        let (mut inner, options) = (mem::replace(&mut self.inner, clone), self.options);
        Box::pin(async move {
            let request = match Idempotent::<Request>::from_request(request, &()).await {
                Ok(request) => request,
                Err(response) => return Ok(response),
            };
            let run = Run::new(options, request, |mut request: Request, _| {
                request.extensions_mut().insert(BelowLayer);
                (FromArguments::default(), async move {
                    inner.call(request).await
                })
            });
            Ok(run.await)
        })
    }
}
