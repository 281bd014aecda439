//! The options of one `#[idempotent(..)]` attribute. The attribute writes them into a constant.

use std::time::Duration;

use axum::http::response::Parts;

use super::problem::Problem;
use crate::{
    engine::Policy,
    metrics::RouteMetrics,
    protocol::Protocol,
    runtime::{Runtime, Verdict},
    settings::{MAX_RETENTION, OnLostRun, OnStoreFailure, Settings},
};

/// The options of one handler. If an option is `None`, the setting of the runtime applies.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// The Rust path of the handler, such as `shop::create_order`, for log lines.
    pub handler: &'static str,
    /// The names of the options that the user has written in the attribute. If an
    /// [`IdempotencyLayer`](crate::IdempotencyLayer) is around the handler, they are an error,
    /// because the layer ignores them.
    pub given: &'static [&'static str],
    /// True for the layer, where the extractors of the handler run after the claim.
    pub is_layer: bool,
    /// True if a request without a key is refused.
    pub required: bool,
    /// True if all callers share one scope, in which each key must be a random UUID.
    pub shared_scope: bool,
    /// A part of the storage key, so that handlers do not share keys. If it is `None`, the route is
    /// used.
    pub name: Option<&'static str>,
    /// JSON pointers to the members of the request body that a retry may change.
    pub ignore: &'static [&'static str],
    /// Decides which responses are stored.
    pub verdict: Option<fn(&Parts) -> Verdict>,
    /// See [`Settings::retention`].
    pub retention: Option<Duration>,
    /// See [`Settings::wait`].
    pub wait: Option<Duration>,
    /// See [`Settings::lease`].
    pub lease: Option<Duration>,
    /// See [`Settings::on_store_failure`].
    pub on_store_failure: Option<OnStoreFailure>,
    /// What a retry gets if the process crashed while the handler ran for the first attempt.
    pub on_lost_run: OnLostRun,
}

impl Options {
    /// The options of `#[idempotent]` without arguments.
    #[must_use]
    pub const fn new(handler: &'static str) -> Self {
        Self {
            handler,
            given: &[],
            is_layer: false,
            required: false,
            shared_scope: false,
            name: None,
            ignore: &[],
            verdict: None,
            retention: None,
            wait: None,
            lease: None,
            on_store_failure: None,
            on_lost_run: OnLostRun::Retry,
        }
    }

    /// Decides whether a response is stored.
    pub(super) fn judge(&self, runtime: &Runtime, response: &Parts) -> Verdict {
        if response.extensions.get::<Problem<'static>>().is_some() {
            // The response of a `StepError` is never stored.
            return Verdict::Release;
        }
        self.verdict
            .map_or_else(|| runtime.judge(response), |verdict| verdict(response))
    }

    /// Returns the first option that contradicts the [`Protocol`] of the runtime.
    pub(super) fn breaks(&self, protocol: &Protocol) -> Option<&'static str> {
        if self
            .retention
            .is_some_and(|retention| retention < protocol.min_retention)
        {
            return Some("retention");
        }
        if protocol.has_keys_per_path && self.name.is_some() {
            return Some("name");
        }
        let is_open = self.on_store_failure == Some(OnStoreFailure::Open);
        (protocol.needs_store && is_open).then_some("on_store_failure")
    }

    pub(super) fn policy(
        &self,
        settings: &Settings,
        metrics: &'static RouteMetrics,
        key_is_argument: bool,
    ) -> Policy {
        // A handler that requires a key or has the option `key` needs protection against
        // duplicates. So by default it does not run while the store is down.
        let by_default = if self.required || key_is_argument {
            OnStoreFailure::Closed
        } else {
            settings.on_store_failure
        };
        // The sender of a webhook retries for days.
        let retention = if key_is_argument {
            MAX_RETENTION
        } else {
            settings.retention
        };
        let wait = self.wait.unwrap_or(settings.wait);
        Policy {
            retention: self.retention.unwrap_or(retention),
            lease: self.lease.unwrap_or(settings.lease),
            on_store_failure: self.on_store_failure.unwrap_or(by_default),
            on_lost_run: self.on_lost_run,
            may_have_steps: self.is_layer,
            metrics,
            ..Policy::new(settings, self.handler, wait)
        }
    }
}
