//! The last write of a request stores its record or releases its claim. The lease sends it first,
//! and the retry queue sends it again if the store did not accept it.

use std::{sync::Arc, time::Duration};

use super::{Request, events};
use crate::{
    error::{StoreError, StoreErrorKind},
    record::Record,
    settings::MAX_RETENTION,
    store::claim_rules::CompleteOutcome,
};

/// The last write of a request to the store.
pub(super) enum LastWrite {
    /// The handler has succeeded, or its outcome is unknown: store this record.
    Complete(Arc<Record>),
    /// The handler has failed or has not begun, or its workflow waits: release the key.
    Release,
}

impl LastWrite {
    /// How long the store keeps the record, or a claim that is not removed. After this time the
    /// write is not sent again, because the entry would have expired.
    pub(super) fn lifetime(&self, request: &Request) -> Duration {
        match self {
            Self::Release => request.holder.release_period(request),
            // An operator needs time to decide an unknown outcome.
            Self::Complete(record) if record.response().is_none() => MAX_RETENTION,
            Self::Complete(_) => request.policy.retention,
        }
    }

    /// Returns the record that the store has for the key after this write, if there is one. `age`
    /// is the time since the request has ended. The record expires earlier by this time.
    pub(super) async fn send(
        &self,
        request: &Request,
        age: Duration,
    ) -> Result<Option<Arc<Record>>, StoreError> {
        let Self::Complete(record) = self else {
            return request.holder.release(request).await;
        };
        let lifetime = self.lifetime(request).saturating_sub(age);
        let holder = &request.holder;
        let outcome = match holder.complete(request, record, lifetime).await {
            // A store can stay full for hours. If this process ended meanwhile, a retry would run
            // the handler again. So the store gets at least the success.
            Err(error)
                if error.kind() == StoreErrorKind::Full
                    && record.body().is_some()
                    && !self.needs_confirmation(request) =>
            {
                let smaller = Arc::new(record.without_response());
                let outcome = holder.complete(request, &smaller, lifetime).await?;
                events::stored_without_response(request, &error);
                outcome
            }
            outcome => outcome?,
        };
        if !self.needs_confirmation(request) || outcome == CompleteOutcome::ReplacedOther {
            events::completed(request, &outcome);
        }
        Ok(match outcome {
            CompleteOutcome::Completed(first) => Some(first),
            CompleteOutcome::Rejected => None,
            CompleteOutcome::Stored | CompleteOutcome::ReplacedOther => Some(Arc::clone(record)),
        })
    }

    pub(super) fn needs_confirmation(&self, request: &Request) -> bool {
        request.holder.needs_confirmation(match self {
            Self::Complete(record) => Some(record),
            Self::Release => None,
        })
    }

    pub(super) fn report_failure(&self, request: &Request, error: &StoreError) {
        let (operation, consequence) = match self {
            Self::Complete(_) => (
                "complete",
                "the record of a request is not confirmed yet, and the command is sent again",
            ),
            Self::Release => (
                "release",
                "the key is not released yet, and the release is sent to the store again. Until \
                 then a retry or the next attempt of a workflow may have to wait",
            ),
        };
        events::store_failed(request, operation, error, consequence);
    }
}
