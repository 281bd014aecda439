//! One request, as its page and the API show it.

use std::time::Duration;

use serde::Serialize;

use super::{
    journal_view::{ClosedJournalView, JournalView, LabelView, RequestState},
    page::{Seconds, Timestamp},
    problem::Problem,
};
use crate::{
    key::StorageKey,
    operator::{ClosedJournal, KeyState},
    runtime::IdempotencyRuntime,
    store::{Entry, namespace_of},
};

pub(super) const NO_PROOF: &str = "This does not show that the request had no effect: check the \
    service's own tables before anybody sends it again";

/// Why nothing may be stored for a request, even if its id is right.
pub(super) const MISS_REASONS: [&str; 7] = [
    "The request has succeeded, and its record has expired, or an operator has removed it.",
    "The request is still running where this replica cannot see it, or is still on its way.",
    "The request has failed. It then leaves no record, even if it had an effect before it failed.",
    "The request has run without a record, because it had no key, its handler failed open during \
     an outage, or its process died.",
    "The store has lost the record, or the request went to a service with another store or \
     namespace.",
    "The outcome of the request was unknown, and an operator has decided that it had no effect.",
    "The request has never arrived, or was rejected before it ran.",
];

#[derive(Serialize)]
pub(super) struct RequestView {
    pub(super) id: String,
    pub(super) state: RequestState,
    pub(super) journal: Option<JournalView>,
    pub(super) closed_journal: Option<ClosedJournalView>,
    pub(super) response: Option<ResponseView>,
    /// Says that a store is down.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) note: Option<String>,
    #[serde(skip)]
    pub(super) is_uncommitted: bool,
    /// The time left of a claim that outlasts the `lease` of the runtime.
    #[serde(skip)]
    pub(super) long_claim: Option<Seconds>,
}

/// The body and the headers of a stored response are never shown.
#[derive(Serialize)]
pub(super) struct ResponseView {
    pub(super) status: u16,
    pub(super) at: Timestamp,
    /// True if an operator has closed the request with this response.
    pub(super) by_operator: bool,
}

impl From<JournalView> for RequestView {
    fn from(journal: JournalView) -> Self {
        Self {
            id: journal.id.clone(),
            state: journal.state,
            journal: Some(journal),
            closed_journal: None,
            response: None,
            note: None,
            is_uncommitted: false,
            long_claim: None,
        }
    }
}

impl RequestView {
    pub(super) async fn read(
        runtime: &IdempotencyRuntime,
        id: StorageKey,
    ) -> Result<Self, Problem> {
        let snapshot = runtime.operator().snapshot(id).await;
        let mut view = Self {
            id: id.to_string(),
            state: RequestState::Free,
            journal: snapshot.journal()?.map(JournalView::from),
            closed_journal: None,
            response: None,
            note: None,
            is_uncommitted: snapshot.is_uncommitted,
            long_claim: None,
        };
        let first_entry = snapshot.entries.first();
        view.state = match (&view.journal, snapshot.state()?) {
            (Some(journal), _) => journal.state,
            (None, Some(KeyState::Finished { status, at })) => {
                if let Some((store, entry)) = first_entry {
                    let closed = ClosedJournal::of(namespace_of(*store), id, entry)?;
                    view.closed_journal = closed.map(Into::into);
                }
                view.response = Some(ResponseView {
                    status: status.as_u16(),
                    at: Timestamp(at),
                    by_operator: matches!(first_entry,
                        Some((_, Entry::Record { record, .. })) if record.is_by_operator),
                });
                RequestState::Finished
            }
            (None, Some(KeyState::Running)) => {
                if let Some((_, Entry::Claim(claim))) = first_entry
                    && claim.lease > runtime.inner.settings().lease
                    // A claim in memory never expires.
                    && claim.lease != Duration::MAX
                {
                    view.long_claim = Some(claim.lease.into());
                }
                RequestState::Running
            }
            (None, Some(KeyState::Unfinished)) => RequestState::Scheduled,
            (None, Some(KeyState::OutcomeUnknown)) => RequestState::OutcomeUnknown,
            (None, None) => RequestState::Free,
        };
        if let Some(error) = snapshot.failure {
            if view.state == RequestState::Free {
                return Err(error.into());
            }
            view.note = Some(format!(
                "Only one of the stores could be read, and the other may have an entry for this \
                 key too. The error was: {error:#}."
            ));
        }
        Ok(view)
    }

    pub(super) fn version(&self) -> Option<&str> {
        self.journal.as_ref()?.version.as_deref()
    }

    pub(super) fn label(&self) -> Option<&LabelView> {
        let open = self.journal.as_ref().map(|journal| &journal.label);
        open.or_else(|| Some(&self.closed_journal.as_ref()?.label))
    }

    /// A workflow can end with a 200 too, although its customer got nothing.
    pub(super) fn is_success(&self) -> bool {
        let is_cut_short = |closed: &ClosedJournalView| {
            let has_open_or_skipped_step = closed.steps.iter().any(|it| it.skipped || it.waiting);
            closed.cancelled || closed.closed_payment().is_some() || has_open_or_skipped_step
        };
        let response = self.response.as_ref();
        response.is_some_and(|response| response.status < 300 && !response.by_operator)
            && !self.closed_journal.as_ref().is_some_and(is_cut_short)
    }
}
