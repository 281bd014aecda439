//! The options of one `#[idempotent(..)]` attribute or one layer.

use std::time::Duration;

use super::judge::Judge;
use crate::{
    engine::Policy,
    idempotency_key::KeySource,
    metrics::RouteMetrics,
    protocol::Protocol,
    settings::{MAX_RETENTION, OnLostRun, OnStoreFailure, Settings},
};

/// The options of one handler. If an option is `None`, the setting of the runtime applies.
#[derive(Debug, Clone, Copy)]
pub struct Options<'a> {
    /// The Rust path of the handler, such as `shop::create_order`, for log lines.
    pub handler: &'static str,
    /// True if a request without a key is rejected.
    pub required: bool,
    /// True if all callers share one scope, in which each key must be a random UUID.
    pub shared_scope: bool,
    /// A part of the storage key, so that handlers do not share keys. If it is `None`, the route is
    /// used.
    pub name: Option<&'a str>,
    /// JSON pointers to the fields of the request body that a retry may change.
    pub ignore: &'a [&'a str],
    /// Decides which responses are stored.
    pub verdict: &'a Judge,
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
            required: false,
            shared_scope: false,
            name: None,
            ignore: &[],
            verdict: &Judge::Attribute(None),
            retention: None,
            wait: None,
            lease: None,
            on_store_failure: None,
            on_lost_run: OnLostRun::Retry,
        }
    }

    /// Returns the first option that contradicts the [`Protocol`] of the runtime.
    pub(super) fn conflict_with(&self, protocol: &Protocol) -> Option<&'static str> {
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
        key_source: KeySource,
    ) -> Policy {
        // A handler that requires a key or has the option `key` needs protection against
        // duplicates. So it fails closed by default.
        let by_default = if self.required || key_source == KeySource::Argument {
            OnStoreFailure::Closed
        } else {
            settings.on_store_failure
        };
        // The sender of a webhook retries for days.
        let retention = if key_source == KeySource::Argument {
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
            may_have_steps: self.verdict.is_layer(),
            metrics,
            ..Policy::new(settings, self.handler, wait)
        }
    }
}
