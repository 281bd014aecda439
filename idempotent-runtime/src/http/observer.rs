//! Tells `testing::assert_idempotent` how a route is guarded.

use std::sync::{Arc, OnceLock};

use axum::extract::Request;

use crate::{
    key::KeySource,
    runtime::{self, Runtime},
};

/// An extension of a request. It stays empty if the request reaches no guarded handler.
#[derive(Clone, Default)]
pub(crate) struct RouteObserver(Arc<OnceLock<GuardedRoute>>);

pub(crate) struct GuardedRoute {
    pub(crate) runtime: Option<Arc<Runtime>>,
    pub(crate) key_source: KeySource,
}

impl RouteObserver {
    pub(super) fn notify(request: &Request, key_source: KeySource) {
        if let Some(Self(route)) = request.extensions().get() {
            route.get_or_init(|| GuardedRoute {
                runtime: runtime::of(request.extensions()).cloned(),
                key_source,
            });
        }
    }

    pub(crate) fn route(&self) -> Option<&GuardedRoute> {
        self.0.get()
    }
}
