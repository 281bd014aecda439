//! The options of one `#[idempotent(..)]` attribute or one layer.

use std::{panic::Location, time::Duration};

use super::verdict_rule::VerdictRule;
use crate::{
    engine::{KeyHolder, Policy},
    key::KeySource,
    protocol::Protocol,
    runtime::Runtime,
    settings::{IsolationLevel, MAX_RETENTION, OnStoreFailure, WAIT_BOUNDS},
    telemetry::{metrics::RouteMetrics, warnings::HandlerId},
};

/// The default lease with `own_transaction`, where a short lease cannot repeat a write.
const OWN_TRANSACTION_LEASE: Duration = Duration::from_secs(10);
/// The default wait with `own_transaction`. It outlasts the lease, so one retry is enough after a
/// crash. The SDKs of Stripe and `OpenAI` retry twice, and the first retry may reach no live
/// replica.
const OWN_TRANSACTION_WAIT: Duration = Duration::from_secs(11);
/// By default, the retry of a workflow waits this much longer than the lease. So it outlasts the
/// claim of a dead process, and one retry is enough after a crash.
const WORKFLOW_WAIT_MARGIN: Duration = Duration::from_secs(1);

/// The options of one handler. If an option is `None`, the setting of the runtime applies.
#[derive(Debug, Clone, Copy)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each field is an option of the attribute"
)]
pub struct Options<'a> {
    /// The Rust path of the handler, such as `shop::create_order`, for log lines.
    pub handler: &'static str,
    /// Where the attribute is written, or the layer is created.
    pub location: &'static Location<'static>,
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
    pub verdict: &'a VerdictRule,
    /// See [`Settings::retention`](crate::Settings::retention).
    pub retention: Option<Duration>,
    /// See [`Settings::wait`](crate::Settings::wait).
    pub wait: Option<Duration>,
    /// See [`Settings::lease`](crate::Settings::lease).
    pub lease: Option<Duration>,
    /// See [`Settings::on_store_failure`](crate::Settings::on_store_failure).
    pub on_store_failure: Option<OnStoreFailure>,
    /// The isolation level of the handler's transaction. `None` is the default of the database.
    pub isolation: Option<IsolationLevel>,
    /// True if the handler may change the role of its transaction.
    pub changes_role: bool,
    /// True if the handler commits its record in a transaction of the application.
    pub own_transaction: bool,
    /// True if the handler returns a workflow.
    pub workflow: bool,
}

impl Options<'_> {
    /// The options of `#[idempotent]` without arguments.
    #[must_use]
    #[track_caller]
    pub const fn new(handler: &'static str) -> Self {
        Self {
            handler,
            location: Location::caller(),
            required: false,
            shared_scope: false,
            name: None,
            ignore: &[],
            verdict: &VerdictRule::Attribute(None),
            retention: None,
            wait: None,
            lease: None,
            on_store_failure: None,
            isolation: None,
            changes_role: false,
            own_transaction: false,
            workflow: false,
        }
    }

    pub(super) fn handler_id(&self) -> HandlerId {
        HandlerId {
            name: self.handler,
            location: self.location,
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

    /// Resolves the options of a request. For each option, the first source that has a value wins:
    ///
    /// 1. what a transaction or a workflow needs,
    /// 2. the attribute or the layer,
    /// 3. the default that follows from another option,
    /// 4. the settings of the runtime.
    pub(super) fn policy(
        &self,
        holder: &dyn KeyHolder,
        key_source: KeySource,
        runtime: &Runtime,
        metrics: &'static RouteMetrics,
    ) -> Policy {
        let settings = runtime.settings();
        let is_argument = key_source == KeySource::Argument;
        let needs_protection = self.required || is_argument;
        let lease = match self.lease {
            Some(lease) => lease,
            None if self.own_transaction && !settings.chosen.lease => OWN_TRANSACTION_LEASE,
            None => settings.lease,
        };
        Policy {
            retention: match self.retention {
                Some(retention) => retention,
                // The sender of a webhook retries for days.
                None if is_argument => MAX_RETENTION,
                None => settings.retention,
            },
            lease,
            wait: match self.wait {
                Some(wait) => wait,
                None if self.own_transaction && !settings.chosen.wait => OWN_TRANSACTION_WAIT,
                None if self.workflow && !settings.chosen.wait => {
                    (lease + WORKFLOW_WAIT_MARGIN).min(*WAIT_BOUNDS.end())
                }
                None => settings.wait,
            },
            on_store_failure: match self.on_store_failure {
                _ if holder.is_fenced() || self.own_transaction => OnStoreFailure::Closed,
                Some(option) => option,
                None if needs_protection => OnStoreFailure::Closed,
                None => settings.on_store_failure,
            },
            handler: self.handler,
            metrics,
        }
    }
}
