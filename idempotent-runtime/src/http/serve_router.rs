//! Serves a router with a runtime, and shuts both down without cutting off their work.

use std::{fmt, time::Duration};

use axum::{
    Extension, Router, ServiceExt,
    extract::Request,
    serve::{Listener, ListenerExt as _},
};
use futures_util::{FutureExt as _, future::BoxFuture};
use tokio::time::sleep;
use tower_layer::Layer as _;

use super::FinishRequestService;
use crate::{
    error::{Error, ErrorKind},
    runtime::{IdempotencyRuntime, shutdown_signal},
};

/// Kubernetes kills a process 30 seconds after SIGTERM.
const DEFAULT_SHUTDOWN_LIMIT: Duration = Duration::from_secs(25);

impl IdempotencyRuntime {
    /// Serves `app` with this runtime until SIGTERM or Ctrl-C, and then gives running handlers 25
    /// seconds to finish and to store their responses. Use it in place of [`axum::serve()`].
    ///
    /// ```no_run
    /// # use {idempotent_runtime::*, tokio::net::TcpListener};
    /// # async fn run(app: axum::Router) -> Result<(), BoxError> {
    /// let listener = TcpListener::bind("127.0.0.1:3000").await?;
    /// let runtime = IdempotencyRuntime::in_memory(Caller::subject());
    /// runtime.serve_router(listener, app).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// - Each request gets this runtime and Axum's `ConnectInfo` as extensions.
    /// - If a client disconnects while its protected handler runs, all middleware of `app` finishes
    ///   together with the handler, as it does below a
    ///   [`FinishRequestLayer`](crate::FinishRequestLayer). So the request also keeps its locks,
    ///   and its permit of a concurrency limit, until the handler has ended.
    /// - The runtime is not [installed](Self::install), so that each test can serve its own. Call
    ///   `install` too if you use [`global`](Self::global), or if handlers get requests that do not
    ///   come through this server.
    ///
    /// Call this once for a runtime, and await it to its end. Do not put it into a `select!`, which
    /// drops it when another branch ends. For another server or a second port, use
    /// [`serve`](Self::serve). [The guide](crate::guide::shutdown) describes the shutdown.
    ///
    /// # A service around the router
    ///
    /// If a `service` such as `NormalizePath` wraps your router, make it the fallback of an outer
    /// router. That router saves the path from before the rewrite as `OriginalUri`, which the library
    /// would use to identify the request. Remove this extension, or a retry of a request that
    /// `axum::serve` has answered gets a 422, or runs again if you use `keys_per_path`:
    ///
    /// ```
    /// use axum::{
    ///     Router,
    ///     extract::{OriginalUri, Request},
    ///     middleware::map_request,
    /// };
    ///
    /// async fn remove_original_uri(mut request: Request) -> Request {
    ///     request.extensions_mut().remove::<OriginalUri>();
    ///     request
    /// }
    ///
    /// # let service = Router::new();
    /// let app: Router = Router::new()
    ///     .fallback_service(service)
    ///     .layer(map_request(remove_original_uri));
    /// # drop(app);
    /// ```
    ///
    /// # Errors
    ///
    /// Awaiting the result returns:
    ///
    /// - [`ErrorKind::StillRunning`] if work is unfinished after the
    ///   [limit](ServeRouter::shutdown_limit).
    /// - [`ErrorKind::Configuration`] if this runtime has already shut down, or if the
    ///   [delay](ServeRouter::shutdown_delay) is not shorter than the limit.
    /// - [`ErrorKind::Server`] if the operating system has rejected a signal handler.
    pub fn serve_router<L>(&self, listener: L, app: Router) -> ServeRouter<L>
    where
        L: Listener<Addr: Clone + fmt::Debug + Sync + 'static>,
    {
        ServeRouter {
            runtime: self.clone(),
            listener,
            app,
            signal: None,
            limit: DEFAULT_SHUTDOWN_LIMIT,
            delay: Duration::ZERO,
        }
    }
}

/// The server of [`IdempotencyRuntime::serve_router`]. It runs when you await it.
#[must_use = "a server does nothing unless you `.await` it"]
pub struct ServeRouter<L> {
    runtime: IdempotencyRuntime,
    listener: L,
    app: Router,
    /// `None` stands for [`shutdown_signal`].
    signal: Option<BoxFuture<'static, ()>>,
    limit: Duration,
    delay: Duration,
}

impl<L> ServeRouter<L> {
    /// Shuts down when `signal` ends. Default: [`shutdown_signal`], which ends at SIGTERM or
    /// Ctrl-C.
    ///
    /// Pass a clone of a `shutdown_signal` if a job or an endless event stream must end at the same
    /// signal. In a test, pass a signal of your own, such as [`std::future::pending`], because the
    /// default would make the whole test process ignore SIGTERM.
    pub fn with_graceful_shutdown(
        mut self,
        signal: impl Future<Output = ()> + Send + 'static,
    ) -> Self {
        self.signal = Some(signal.boxed());
        self
    }

    /// The longest time from the signal to the end of the shutdown, including the
    /// [delay](Self::shutdown_delay). Default: 25 seconds, which fits Kubernetes.
    ///
    /// The default is too long for Docker, which kills a process after 10 seconds, and too short
    /// for a call that takes 30 seconds. [The guide](crate::guide::shutdown#choose-the-limit) says
    /// how to choose the limit.
    pub fn shutdown_limit(mut self, limit: Duration) -> Self {
        self.limit = limit;
        self
    }

    /// Keeps serving as usual for this time after the signal, so that a load balancer can stop
    /// sending requests first. If the balancer polls a readiness check, let that check ask
    /// [`is_shutting_down`](IdempotencyRuntime::is_shutting_down). This time counts towards the
    /// [limit](Self::shutdown_limit). Default: zero.
    pub fn shutdown_delay(mut self, delay: Duration) -> Self {
        self.delay = delay;
        self
    }
}

impl<L> ServeRouter<L>
where
    L: Listener<Addr: Clone + fmt::Debug + Sync + 'static>,
{
    async fn run(self) -> Result<(), Error> {
        let (limit, delay) = (self.limit, self.delay);
        if !delay.is_zero() && delay >= limit {
            let message = format!(
                "`shutdown_delay` is {delay:?}, which leaves handlers no time within the \
                 `shutdown_limit` of {limit:?}: raise the limit, or shorten the delay"
            );
            return Err(Error::new(ErrorKind::Configuration, message));
        }
        let signal = match self.signal {
            Some(signal) => signal,
            None => default_signal()?,
        };
        let shutdown_notice = self.runtime.inner.shutdown_notice.clone();
        let signal = async move {
            signal.await;
            shutdown_notice.cancel();
            // Even a sleep of zero yields. The `serve` of a second runtime around this server would
            // then reach its limit first, and lose this server's error.
            if !delay.is_zero() {
                sleep(delay).await;
            }
        };
        let signal = signal.boxed().shared();

        // Without `with_state`, Axum would build the layers of a handler again for each request, so
        // a concurrency limit would limit nothing.
        let app: Router = self.app.with_state(());
        let app = Extension(self.runtime.clone()).layer(app);
        let app = FinishRequestService::outermost(app);
        let app = ServiceExt::<Request>::into_make_service_with_connect_info::<L::Addr>(app);
        // Without `tap_io`, Axum provides `ConnectInfo` only for a TCP listener.
        let listener = self.listener.tap_io(|_| {});
        let server = axum::serve(listener, app).with_graceful_shutdown(signal.clone());
        let time_left = limit.saturating_sub(delay);
        self.runtime
            .serve(server.into_future(), signal, time_left)
            .await
    }
}

fn default_signal() -> Result<BoxFuture<'static, ()>, Error> {
    let signal = shutdown_signal().map_err(|error| {
        let message = "the process cannot listen for SIGTERM and Ctrl-C: pass another signal to \
            `with_graceful_shutdown`";
        Error::new(ErrorKind::Server, message).with_source(error)
    })?;
    Ok(signal.boxed())
}

impl<L> IntoFuture for ServeRouter<L>
where
    L: Listener<Addr: Clone + fmt::Debug + Sync + 'static>,
{
    type Output = Result<(), Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.run().boxed()
    }
}

impl<L> fmt::Debug for ServeRouter<L> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServeRouter")
            .field("limit", &self.limit)
            .field("delay", &self.delay)
            .finish_non_exhaustive()
    }
}
