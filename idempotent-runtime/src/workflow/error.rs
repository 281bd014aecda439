//! Why a step has no result, and why an attempt has no response.

use std::fmt;

use axum::BoxError;

use crate::{
    engine::Rejection,
    error::{OneLine, with_sources},
    journal::{FailureReport, ParkReason},
};

/// Why a [step](super::Steps) has no result. Return it with `?`, and the library tries again later.
///
/// This error never proves that the step had no effect, so do not refund or fall back to another
/// provider because of it. To handle errors that do prove this, use
/// [`Call::no_effect_if`](super::Call::no_effect_if).
#[derive(thiserror::Error)]
#[error("the step `{}` {}", .step.escape_debug(), OneLine(.message))]
pub struct StepError {
    pub(super) kind: StepErrorKind,
    pub(super) step: String,
    pub(super) message: String,
    pub(super) source: Option<BoxError>,
}

/// The kinds of [`StepError`], with the status that the client gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum StepErrorKind {
    /// The check of a [wait](super::Steps::wait) has no result yet. This is no failure, and the
    /// client gets the [pending response](super::Wait::pending_response). The client also gets that
    /// response after a check has failed or timed out.
    Waiting,
    /// Your function has returned an error, which is the [source](std::error::Error::source). 502.
    Failed,
    /// The call or the check took longer than the
    /// [`call_timeout`](crate::workflow::WorkflowSettings::call_timeout). 502.
    Timeout,
    /// An earlier try may have taken effect, and the call must not be sent again. The workflow is
    /// parked until an [operator](crate::operator) decides. 409.
    OutcomeUnknown,
    /// The journal has a different step or input at this position. The step did not run. 409.
    Diverged,
    /// Another attempt or an operator has changed the journal, or the store accepted an earlier
    /// write of this attempt but its reply was lost. 409.
    LeaseLost,
    /// The store did not confirm a write. 503.
    StoreUnavailable,
    /// The journal has reached
    /// [`max_journal_steps`](crate::workflow::WorkflowSettings::max_journal_steps) or
    /// [`max_journal_bytes`](crate::workflow::WorkflowSettings::max_journal_bytes). The step did
    /// not run, and the workflow is parked. 409.
    JournalFull,
    /// The worker did not begin the step, because its runtime is being
    /// [drained](crate::IdempotencyRuntime::drain). Another replica continues.
    ShuttingDown,
    /// The result is larger than [`max_response_bytes`](crate::Settings::max_response_bytes), or
    /// does not round-trip through JSON. You also get this error if a deployment has changed the
    /// result's type, so that the stored result no longer fits the type or has an unknown field. A
    /// call whose result cannot be stored stays in doubt. 500.
    InvalidResult,
    /// The service uses the API incorrectly. The message says what to change. 500.
    Misuse,
}

impl StepError {
    /// Returns the kind of this error.
    #[must_use]
    pub fn kind(&self) -> StepErrorKind {
        self.kind
    }

    /// Returns the name of the step.
    #[must_use]
    pub fn step(&self) -> &str {
        &self.step
    }
}

impl fmt::Debug for StepError {
    /// Shows the source as text, because its own `Debug` output can contain secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let source = self.source.as_ref().map(|source| with_sources(&**source));
        f.debug_struct("StepError")
            .field("kind", &self.kind)
            .field("step", &self.step)
            .field("message", &self.message)
            .field("source", &source)
            .finish()
    }
}

/// Why an attempt has not closed its journal.
#[derive(Debug, Clone)]
pub(crate) struct AttemptFailure {
    pub(crate) kind: FailureKind,
    /// For the log and for operators.
    pub(crate) message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FailureKind {
    Step(StepErrorKind),
    /// The workflow has returned an error of its own, or has made no progress.
    Workflow,
    Panic,
    /// The workflow has a response, but the store has not accepted it.
    NotClosed(Rejection),
}

impl AttemptFailure {
    pub(super) fn new(kind: FailureKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
        }
    }

    /// Returns `None` after a shutdown, which is no failure of the workflow.
    pub(super) fn report(&self) -> Option<FailureReport<'_>> {
        let park_reason = match self.kind {
            FailureKind::Step(StepErrorKind::ShuttingDown) => return None,
            FailureKind::Step(StepErrorKind::OutcomeUnknown) => Some(ParkReason::NeedsDecision),
            FailureKind::Step(StepErrorKind::JournalFull) => Some(ParkReason::JournalFull),
            _ => None,
        };
        Some(FailureReport {
            message: &self.message,
            park_reason,
        })
    }

    /// True if a wait has no result yet, and nothing has failed.
    pub(crate) fn is_waiting(&self) -> bool {
        self.kind == FailureKind::Step(StepErrorKind::Waiting)
    }
}
