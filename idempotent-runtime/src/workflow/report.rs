//! What the log and the metrics say about the end of an attempt.

use super::{
    attempt::Attempt,
    error::{AttemptFailure, FailureKind, StepErrorKind},
};
use crate::{
    engine::Request,
    error::OneLine,
    telemetry::{metrics, spans::application_span},
};

/// Logs one line about an attempt. The line has the key of its workflow, so it stays outside the
/// spans of this library, which would repeat that key.
macro_rules! log {
    ($level:ident, $report:expr, $($fields:tt)+) => {
        tracing::$level!(
            parent: &application_span(),
            key = %$report.request.key,
            workflow = $report.workflow,
            reference = $report.attempt.reference(),
            $($fields)+
        )
    };
}

/// Reports how one attempt has ended.
pub(super) struct AttemptReport<'a> {
    pub(super) request: &'a Request,
    pub(super) attempt: &'a Attempt,
    pub(super) workflow: &'static str,
    /// True if an earlier attempt has failed or was lost, and the log has not told of a recovery yet.
    pub(super) follows_failure: bool,
}

impl AttemptReport<'_> {
    /// The workflow has returned its response. `is_closed` is false if the store has not accepted it.
    pub(super) fn finished(&self, is_closed: bool) {
        self.count(if is_closed { "finished" } else { "failed" });
        if is_closed && self.follows_failure {
            log!(info, self, "a workflow has finished after failed attempts");
        }
    }

    pub(super) fn unfinished(&self, failure: &AttemptFailure) {
        use FailureKind::{Panic, Step};
        use StepErrorKind::{InvalidResult, Misuse, ShuttingDown, Waiting};

        self.count(match failure.kind {
            Step(Waiting) => "waiting",
            Step(ShuttingDown) => "interrupted",
            Panic => "panicked",
            _ => "failed",
        });
        let error = OneLine(&failure.message);
        let attempt = self.attempt.failures() + 1;
        match failure.kind {
            // A wait removes the last error, so the end of this workflow will not report a recovery.
            Step(Waiting) if self.follows_failure => {
                log!(
                    info,
                    self,
                    "a workflow waits after failed attempts: {error}"
                );
            }
            Step(Waiting) => log!(debug, self, "a workflow waits: {error}"),
            Step(ShuttingDown) => {
                log!(
                    info,
                    self,
                    "an attempt of a workflow has stopped for a shutdown"
                );
            }
            Step(InvalidResult | Misuse) | Panic => {
                log!(
                    error,
                    self,
                    attempt,
                    "an attempt of a workflow has failed: {error}"
                );
            }
            _ => {
                let in_doubt = self.attempt.has_call_in_doubt().then_some(true);
                log!(
                    warn,
                    self,
                    attempt,
                    in_doubt,
                    "an attempt of a workflow has failed: {error}"
                );
            }
        }
    }

    fn count(&self, outcome: &'static str) {
        metrics::workflow_attempts(self.workflow, outcome).increment(1);
    }
}
