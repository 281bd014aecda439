//! What a handler has returned, and what that means for its key and its transaction.

use axum::{
    body::Body,
    http::{StatusCode, response::Parts},
};

use super::VerdictRule;
use crate::{
    runtime::Runtime,
    telemetry::warnings::{HandlerId, Warning},
    verdict::Verdict,
};

/// What a handler has returned.
pub(super) struct Returned {
    pub(super) handler: HandlerId,
    pub(super) is_error_without_status: bool,
    pub(super) parts: Parts,
    pub(super) body: Body,
}

impl Returned {
    /// Decides whether the response is stored, and whether a transaction of the library commits.
    pub(super) fn verdict(
        &self,
        rule: &VerdictRule,
        runtime: &Runtime,
        has_transaction: bool,
    ) -> Verdict {
        let verdict = rule.verdict(runtime, &self.parts);
        let status = self.parts.status;
        let has_own_verdict = self.parts.extensions.get::<Verdict>().is_some();
        let is_redirect = status.is_redirection() && status != StatusCode::NOT_MODIFIED;
        let warn = |warning| runtime.warnings.log_once(self.handler, &warning);
        match verdict {
            // Axum gives the status 200 to an error such as a `String`. Any other status was chosen.
            Verdict::Store
                if self.is_error_without_status && status == StatusCode::OK && !has_own_verdict =>
            {
                warn(Warning::ErrorWithoutStatus);
                return Verdict::Release;
            }
            Verdict::Store if has_transaction && status.is_server_error() => {
                warn(Warning::ServerErrorCommitted);
            }
            Verdict::Release if has_transaction && is_redirect && !has_own_verdict => {
                warn(Warning::RedirectRolledBack);
            }
            _ => {}
        }
        verdict
    }
}
