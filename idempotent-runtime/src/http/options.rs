//! The options of one `#[idempotent(..)]` attribute or one layer.

use std::time::Duration;

use axum::http::response::Parts;

use super::judge::Judge;
use crate::{
    engine::Policy,
    metrics::RouteMetrics,
    protocol::Protocol,
    runtime::Verdict,
    settings::{MAX_RETENTION, OnLostRun, OnStoreFailure, Settings},
};

/// The options of one handler. If an option is `None`, the setting of the runtime applies.
#[derive(Debug, Clone, Copy)]
pub struct Options<'a> {
    /// The Rust path of the handler, such as `shop::create_order`, for log lines.
    pub handler: &'static str,
    /// Set by the layer, instead of `verdict`. Below the layer, the extractors of the handler run
    /// after the claim.
    pub layer: Option<&'a Judge>,
    /// True if a request without a key is refused.
    pub required: bool,
    /// True if all callers share one scope, in which each key must be a random UUID.
    pub shared_scope: bool,
    /// A part of the storage key, so that handlers do not share keys. If it is `None`, the route is
    /// used.
    pub name: Option<&'a str>,
    /// JSON pointers to the members of the request body that a retry may change.
    pub ignore: &'a [&'a str],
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

impl Options<'_> {
    /// The options of `#[idempotent]` without arguments.
    #[must_use]
    pub const fn new(handler: &'static str) -> Self {
        Self {
            handler,
            layer: None,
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

    pub(super) fn judge(&self) -> Judge {
        self.layer
            .cloned()
            .unwrap_or(Judge::Attribute(self.verdict))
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
            may_have_steps: self.layer.is_some(),
            metrics,
            ..Policy::new(settings, self.handler, wait)
        }
    }
}
