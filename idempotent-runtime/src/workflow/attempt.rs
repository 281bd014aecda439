//! Holds the key for one attempt: takes over the journal, and closes it or ends the ownership.
//!
//! `put` and `remove` never change a journal: they only return it. Each change is then a
//! compare-and-set, so only the owner writes, and a command that arrives late changes nothing.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{error::Failure, registry::Registry};
use crate::{
    engine::{Rejection, Request, WorkflowJournal},
    fingerprint::Payloads,
    record::Record,
    store::{
        self, Entry, EntryVersion, JournalEntry, Swap,
        claim_rules::{self, ClaimOutcome, CompleteOutcome, RenewOutcome},
        journal::{Journal, MAX_CONFLICTS, ParkReason, too_many_conflicts},
        journals_of,
    },
};

/// One run of a workflow, from its claim until its last write.
pub(crate) struct Attempt {
    pub(super) registry: Arc<Registry>,
    pub(super) origin: Origin,
    pub(super) state: Mutex<State>,
    /// Is notified at the end of each step.
    pub(super) progress: Notify,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Request,
    /// The worker only continues journals, and never claims a free key.
    Worker,
}

#[derive(Default)]
pub(super) struct State {
    /// The journal, and the entry that its next write replaces. While the workflow runs, its
    /// `Steps` has them instead.
    pub(super) journal: Option<(Journal, EntryVersion)>,
    pub(super) failure: Option<Failure>,
    reference: Option<String>,
    is_continued: bool,
    /// True if the release has found an open journal of another attempt.
    is_overtaken: bool,
}

impl Attempt {
    pub(crate) fn for_request(registry: &Arc<Registry>) -> Arc<Self> {
        Self::new(registry, Origin::Request)
    }

    pub(super) fn new(registry: &Arc<Registry>, origin: Origin) -> Arc<Self> {
        Arc::new(Self {
            registry: Arc::clone(registry),
            origin,
            state: Mutex::default(),
            progress: Notify::new(),
        })
    }

    /// True if this attempt has lost its claim, and another one has begun the workflow.
    pub(crate) fn is_overtaken(&self) -> bool {
        self.state.lock().is_overtaken
    }

    pub(super) fn set_reference(&self, reference: Option<String>) {
        self.state.lock().reference = reference;
    }

    async fn take_over(
        &self,
        request: &Request,
        stored: Box<JournalEntry>,
    ) -> store::Result<ClaimOutcome> {
        let mut journal = Journal::read(&stored)?;
        let expected = journal.entry_version();
        let is_retry = journal.fingerprint.compare(&request.fingerprint) == Payloads::Same;
        if is_retry {
            self.set_reference(journal.content.label.reference.clone());
        }
        if journal.is_owned_by(request.token) {
            // The reply to an earlier takeover was lost.
        } else if let lease_left @ Some(_) = journal.lease_left() {
            return Ok(ClaimOutcome::InProgress {
                fingerprint: journal.fingerprint,
                lease_left,
            });
        } else if !journal.is_open() {
            let salt = journal.content.salt;
            journal = request.new_journal();
            journal.content.salt = salt;
        } else if is_retry && self.can_continue(&journal) {
            journal.begin_attempt();
        } else {
            return Ok(ClaimOutcome::Journal(stored));
        }
        if journal.parked().is_none() {
            journal.content.owner = Some(request.owner());
        }
        if let Swap::Rejected { .. } = journal
            .replace(request.store(), &request.key, expected)
            .await?
        {
            return Ok(not_claimed(request));
        }
        if journal.parked().is_some() {
            report_parked(request, &journal);
            return Ok(ClaimOutcome::Journal(journal.to_stored()));
        }
        let mut state = self.state.lock();
        state.is_continued = journal.is_open();
        let version = journal.entry_version();
        state.journal = Some((journal, version));
        Ok(ClaimOutcome::Claimed)
    }

    fn can_continue(&self, journal: &Journal) -> bool {
        journal.content.workflow.as_ref().is_some_and(|workflow| {
            !workflow.waits_for_operator() && self.registry.find(&workflow.name).is_some()
        })
    }
}

#[async_trait]
impl WorkflowJournal for Attempt {
    async fn claim(&self, request: &Request) -> store::Result<ClaimOutcome> {
        // An earlier claim of this attempt may have been confirmed too late to count.
        *self.state.lock() = State::default();
        let outcome = match self.origin {
            Origin::Request => {
                claim_rules::claim_outcome(request.put_claim().await?, request.fingerprint)
            }
            Origin::Worker => match request.store().get(&request.key).await? {
                Some(Entry::Journal(stored)) if stored.state.is_open() => {
                    ClaimOutcome::Journal(stored)
                }
                _ => not_claimed(request),
            },
        };
        match outcome {
            ClaimOutcome::Journal(stored) => self.take_over(request, stored).await,
            outcome => Ok(outcome),
        }
    }

    async fn renew(&self, request: &Request) -> store::Result<RenewOutcome> {
        match self.origin {
            Origin::Request => request.renew_claim().await,
            Origin::Worker => {
                request
                    .renew_journal(request.store().get(&request.key).await?)
                    .await
            }
        }
    }

    async fn complete(
        &self,
        request: &Request,
        record: &Arc<Record>,
        lifetime: Duration,
    ) -> store::Result<CompleteOutcome> {
        let Request { key, token, .. } = request;
        let store = request.store();
        let written = self.state.lock().journal.clone();
        let Some((mut journal, mut expected @ EntryVersion::Journal { .. })) = written else {
            // No step was stored, so no provider has seen a key.
            return claim_rules::complete(store, key, *token, Arc::clone(record), lifetime).await;
        };
        for _ in 0..MAX_CONFLICTS {
            let record = Arc::new(Record {
                journal: Some(journal.to_closed()),
                ..Record::clone(record)
            });
            let new = Entry::Record {
                token: *token,
                record: Arc::clone(&record),
            };
            let Swap::Rejected { stored } = journals_of(store)?
                .swap(key, expected, Some(new), lifetime)
                .await?
            else {
                return Ok(CompleteOutcome::Stored);
            };
            if !journal.adopt_cancellation(*token, stored.as_ref()) {
                // This finds out whose entry it is. If the store has lost the journal, the record
                // still keeps a retry from running.
                return claim_rules::complete(store, key, *token, record, lifetime).await;
            }
            expected = journal.entry_version();
        }
        Err(too_many_conflicts())
    }

    /// This starts from the stored journal, which may have a step whose reply was lost.
    async fn release(&self, request: &Request) -> store::Result<Option<Arc<Record>>> {
        let Request {
            key, token, engine, ..
        } = request;
        let mut stored = request.store().remove(key, *token).await?;
        for _ in 0..MAX_CONFLICTS {
            let Some(mut journal) = Journal::owned_by(*token, stored.as_ref())? else {
                self.state.lock().is_overtaken =
                    matches!(&stored, Some(Entry::Journal(other)) if other.state.is_open());
                return Ok(match stored {
                    Some(Entry::Record { record, .. }) => Some(record),
                    _ => None,
                });
            };
            let failure = self.state.lock().failure.clone();
            journal.end_attempt(failure.as_ref(), engine.settings.workflows.max_backoff);
            if journal.is_open() {
                let label = &mut journal.content.label;
                label.reference = self.reference().or_else(|| label.reference.take());
                engine.journal_limit.left_open(&journal);
            }
            let expected = journal.entry_version();
            match journal.replace(request.store(), key, expected).await? {
                Swap::Written { .. } => {
                    report_parked(request, &journal);
                    return Ok(None);
                }
                Swap::Rejected { stored: other } => stored = other,
            }
        }
        Err(too_many_conflicts())
    }

    fn is_continued(&self) -> bool {
        self.state.lock().is_continued
    }

    fn rejection(&self, journal: &Journal) -> Rejection {
        match &journal.content.workflow {
            Some(workflow) if workflow.parked == Some(ParkReason::NeedsDecision) => {
                Rejection::OutcomeUnknown
            }
            Some(workflow) if workflow.waits_for_operator() => Rejection::WorkflowParked,
            _ => Rejection::WorkflowUnavailable,
        }
    }

    fn reference(&self) -> Option<String> {
        self.state.lock().reference.clone()
    }
}

/// The key has changed since it was read. A request claims it again, and the worker goes on.
fn not_claimed(request: &Request) -> ClaimOutcome {
    ClaimOutcome::InProgress {
        fingerprint: request.fingerprint,
        lease_left: None,
    }
}

/// Logs an error if the journal is parked.
fn report_parked(request: &Request, journal: &Journal) {
    let Some(workflow) = &journal.content.workflow else {
        return;
    };
    let advice = match workflow.parked {
        None => return,
        Some(ParkReason::NeedsDecision) => {
            "a call may have taken effect and must not be sent again: ask its provider, and decide \
             the step"
        }
        Some(ParkReason::Crashes) => {
            "its attempts keep crashing or panicking: fix the cause, and resume it"
        }
        Some(ParkReason::JournalFull) => {
            "its journal is full: raise `max_journal_steps` or `max_journal_bytes`, and resume it"
        }
    };
    tracing::error!(
        key = %request.key,
        workflow = workflow.name,
        reference = journal.content.label.reference,
        error = workflow.last_error,
        "a workflow is parked, because {advice}"
    );
}
