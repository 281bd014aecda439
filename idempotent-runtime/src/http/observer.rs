//! Tells the checks of the module `testing` how a route is guarded.

use std::sync::{Arc, OnceLock};

use axum::{extract::Request, response::Response};
use tokio_util::sync::CancellationToken;

use crate::{
    key::KeySource,
    runtime::{self, Runtime},
};

/// An extension of a request. It stays empty if the request reaches no guarded handler.
#[derive(Clone, Default)]
pub(crate) struct RouteObserver {
    route: Arc<OnceLock<GuardedRoute>>,
    stops_request: bool,
    /// The worker of the route's runtime begins no attempt until this is cancelled.
    worker_hold: Option<CancellationToken>,
}

pub(crate) struct GuardedRoute {
    pub(crate) runtime: Option<Arc<Runtime>>,
    pub(crate) key_source: KeySource,
}

impl RouteObserver {
    /// An observer whose request ends before a guarded handler would run.
    pub(crate) fn stopping() -> Self {
        Self {
            stops_request: true,
            ..Self::default()
        }
    }

    #[cfg(feature = "postgres")]
    pub(crate) fn holding_worker(until: CancellationToken) -> Self {
        Self {
            worker_hold: Some(until),
            ..Self::default()
        }
    }

    /// Fails with an empty response if the request has an observer that stops it.
    pub(super) fn notify(request: &Request, key_source: KeySource) -> Result<(), Response> {
        let Some(observer) = request.extensions().get::<Self>() else {
            return Ok(());
        };
        let route = observer.route.get_or_init(|| GuardedRoute {
            runtime: runtime::of(request.extensions()).cloned(),
            key_source,
        });
        if let (Some(runtime), Some(hold)) = (&route.runtime, &observer.worker_hold) {
            runtime.hold_worker(hold);
        }
        if observer.stops_request {
            return Err(Response::default());
        }
        Ok(())
    }

    pub(crate) fn route(&self) -> Option<&GuardedRoute> {
        self.route.get()
    }
}
