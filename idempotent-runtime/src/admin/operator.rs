//! Who uses the admin router, and the audit log of their changes.

use super::problem::Problem;
use crate::{error::Error, key::StorageKey, runtime::IdempotencyRuntime};

const AUDIT: &str = "idempotent_runtime::audit";
const MAX_REASON_CHARS: usize = 1000;

/// A person or a program that may use the admin router.
///
/// The name is shown on the pages and written to the audit log. A blank name is rejected with a
/// 403.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operator {
    pub(super) name: String,
    permission: Permission,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Permission {
    Read,
    Decide,
}

impl Operator {
    /// An operator who may see everything, and change nothing.
    pub fn reader(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            permission: Permission::Read,
        }
    }

    /// An operator who may also pause, resume and cancel workflows, decide unknown outcomes, and
    /// retry or discard events.
    pub fn decider(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            permission: Permission::Decide,
        }
    }

    pub(super) fn may_decide(&self) -> bool {
        self.permission == Permission::Decide
    }

    /// Performs a change of a journal. It first reads the reference for the audit log.
    pub(super) async fn change_journal<T>(
        &self,
        runtime: &IdempotencyRuntime,
        id: StorageKey,
        action: &str,
        reason: &str,
        change: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Problem> {
        let label = match runtime.operator().journal(id).await? {
            Some(open) => Some(open.label),
            None => runtime
                .operator()
                .closed_journal(id)
                .await?
                .map(|closed| closed.label),
        };
        let reference = label.and_then(|label| label.reference);
        self.perform(action, reference.as_deref(), reason, change)
            .await
    }

    /// Checks the permission and the reason, then runs and logs the change. Every change must go
    /// through this method.
    pub(super) async fn perform<T>(
        &self,
        action: &str,
        reference: Option<&str>,
        reason: &str,
        change: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Problem> {
        let operator = self.name.as_str();
        if !self.may_decide() {
            tracing::warn!(target: AUDIT, operator, action, reference, "a change was rejected, because the operator may only read");
            return Err(Problem::forbidden(
                "you may only read: ask an operator who may decide",
            ));
        }
        if reason.trim().is_empty() || reason.chars().count() > MAX_REASON_CHARS {
            return Err(Problem::invalid(format!(
                "the audit log needs a reason of 1 to {MAX_REASON_CHARS} characters"
            )));
        }
        // Logged first, because the change can take effect even if this request is cancelled.
        tracing::info!(target: AUDIT, operator, action, reference, reason, "an operator requests a change");
        match change.await {
            Ok(result) => {
                tracing::info!(target: AUDIT, operator, action, reference, reason, "the change was made");
                Ok(result)
            }
            Err(error) => {
                tracing::warn!(target: AUDIT, operator, action, reference, reason, ?error, "the change has failed");
                Err(Problem::of_change(error))
            }
        }
    }
}
