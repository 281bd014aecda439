//! Why a step has no result.

use axum::BoxError;

/// Why a [step](super::Steps) has no result. It never means that the step had no effect, so do not
/// refund or fall back after it: see [`Call::no_effect_if`](super::Call::no_effect_if).
///
/// The library logs each of these errors. As a response it is a problem (RFC 9457) that tells the
/// client to retry with the same key, so `?` works in a handler.
#[derive(Debug, thiserror::Error)]
#[error("the step `{}` {message}", .step.escape_debug())]
pub struct StepError {
    pub(super) kind: StepErrorKind,
    pub(super) step: String,
    pub(super) message: String,
    pub(super) source: Option<BoxError>,
}

/// The kinds of [`StepError`], with the status of their responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum StepErrorKind {
    /// Your function has returned an error, which is the [`source`](std::error::Error::source). A
    /// retry runs the step again. 502.
    Failed,
    /// The call took longer than the [`call_timeout`](crate::Settings::call_timeout). A retry runs
    /// the step again. 502.
    Timeout,
    /// An earlier try may have taken effect, and the provider may have forgotten its key. An
    /// [operator](crate::operator) must decide. 409.
    OutcomeUnknown,
    /// The journal has a different step or input, at this position. The step did not run. 409.
    Diverged,
    /// A retry or an operator has taken over the key, or an earlier write of this request was
    /// stored without a reply. The retry of the client continues from the journal. 409.
    LeaseLost,
    /// The store did not confirm a write. 503.
    StoreUnavailable,
    /// The caller has reached
    /// [`max_open_journals_per_caller`](crate::Settings::max_open_journals_per_caller). The step
    /// did not run. 429.
    TooManyJournals,
    /// The result is larger than [`max_response_bytes`](crate::Settings::max_response_bytes), or
    /// does not round-trip through JSON. 500.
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
