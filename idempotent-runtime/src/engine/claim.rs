//! Claims, renews, completes and releases the key of a request.
//!
//! A request with a workflow leaves all of this to its [`WorkflowJournal`]. Any other request never
//! changes the journal of a workflow.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;

use super::{Rejection, Request, backend::Backend};
use crate::{
    clock::{self, FOREVER},
    error::{StoreError, StoreErrorKind},
    record::Record,
    store::{
        self, Entry, Put, Swap,
        claim_rules::{self, ClaimOutcome, CompleteOutcome, RenewOutcome},
        journal::{Journal, JournalLabel, Owner},
    },
};

/// Holds the key for one attempt of a workflow. The methods are those of [`Request`].
#[async_trait]
pub(crate) trait WorkflowJournal: Send + Sync {
    async fn claim(&self, request: &Request) -> store::Result<ClaimOutcome>;

    async fn renew(&self, request: &Request) -> store::Result<RenewOutcome>;

    async fn complete(
        &self,
        request: &Request,
        record: &Arc<Record>,
        lifetime: Duration,
    ) -> store::Result<CompleteOutcome>;

    async fn release(&self, request: &Request) -> store::Result<Option<Arc<Record>>>;

    /// True if the claim has taken over an open journal.
    fn is_continued(&self) -> bool;

    /// Why the claim has not taken over this journal of the same payload.
    fn rejection(&self, journal: &Journal) -> Rejection;

    /// The reference in the label of the journal, as far as the attempt knows it.
    fn reference(&self) -> Option<String>;
}

impl Request {
    /// Returns [`ClaimOutcome::Journal`] only for a journal that this request must not take over.
    pub(super) async fn claim_key(&self) -> store::Result<ClaimOutcome> {
        if let Some(workflow) = &self.workflow {
            return workflow.claim(self).await;
        }
        match claim_rules::claim_outcome(self.put_claim().await?, self.fingerprint) {
            ClaimOutcome::Journal(stored) => Box::pin(self.meet_journal(stored))
                .await
                .map_err(fail_closed),
            outcome => Ok(outcome),
        }
    }

    /// Writes the claim, unless the key has another entry.
    pub(crate) async fn put_claim(&self) -> store::Result<Put> {
        if self.is_unknown_if_lost() {
            return Box::pin(self.put_whole_run()).await;
        }
        let claim = Entry::Claim(self.claim());
        self.store()
            .put(&self.key, claim, self.claim_lifetime())
            .await
    }

    pub(super) async fn renew(&self) -> store::Result<RenewOutcome> {
        match &self.workflow {
            Some(workflow) => workflow.renew(self).await,
            None => self.renew_claim().await,
        }
    }

    /// Renews the claim, or the lease of the journal that has replaced it.
    pub(crate) async fn renew_claim(&self) -> store::Result<RenewOutcome> {
        match claim_rules::renew_outcome(self.put_claim().await?) {
            RenewOutcome::Journal(stored) => self.renew_journal(Some(Entry::Journal(stored))).await,
            outcome => Ok(outcome),
        }
    }

    /// Renews the lease if `stored` is a journal of this request. The version stays the same, so
    /// that the next write of a step still succeeds.
    pub(crate) async fn renew_journal(&self, stored: Option<Entry>) -> store::Result<RenewOutcome> {
        let Some(mut journal) = Journal::owned_by(self.token, stored.as_ref())? else {
            return Ok(RenewOutcome::Lost);
        };
        if journal.is_whole_run() {
            // The run can begin a call at any moment, so its margin counts from the last renewal.
            journal
                .content
                .steps
                .iter_mut()
                .for_each(|run| run.last_try = None);
        }
        let is_owner = match journal
            .swap(self.store(), &self.key, journal.entry_version())
            .await?
        {
            Swap::Written { .. } => true,
            // The write that came first has renewed the lease, if it has kept the owner.
            Swap::Rejected { stored } => Journal::owned_by(self.token, stored.as_ref())?.is_some(),
        };
        Ok(if is_owner {
            RenewOutcome::Renewed
        } else {
            RenewOutcome::Lost
        })
    }

    /// Stores the record. Returns [`CompleteOutcome::Journal`] only for a journal that this request
    /// must not close.
    pub(super) async fn complete(
        &self,
        record: &Arc<Record>,
        lifetime: Duration,
    ) -> store::Result<CompleteOutcome> {
        if let Some(workflow) = &self.workflow {
            return workflow.complete(self, record, lifetime).await;
        }
        let version = *self.whole_run_version.lock();
        if let Some(version) = version
            && Box::pin(self.close_whole_run(version, record, lifetime)).await?
        {
            return Ok(CompleteOutcome::Stored);
        }
        let own = Arc::clone(record);
        match claim_rules::complete(self.store(), &self.key, self.token, own, lifetime).await? {
            CompleteOutcome::Journal(stored) => {
                Box::pin(self.complete_over_journal(stored, record, lifetime)).await
            }
            outcome => Ok(outcome),
        }
    }

    /// Frees the key. If another request has succeeded meanwhile, returns its record.
    pub(super) async fn release(&self) -> store::Result<Option<Arc<Record>>> {
        if let Some(workflow) = &self.workflow {
            return workflow.release(self).await;
        }
        let stored = self.store().remove(&self.key, self.token).await?;
        Ok(match self.delete_whole_run(stored).await? {
            Some(Entry::Record { record, .. }) => Some(record),
            _ => None,
        })
    }

    /// Returns a journal without steps, whose owner is this request.
    pub(crate) fn new_journal(&self) -> Journal {
        let mut journal = Journal::new(self.fingerprint);
        journal.caller = self.scope.caller_id();
        journal.content.owner = Some(self.owner());
        journal.content.label = self.label();
        journal.content.retention_ms = clock::to_millis(self.policy.retention);
        journal
    }

    pub(crate) fn owner(&self) -> Owner {
        let lease = match self.backend {
            Backend::Leased(_) => self.policy.lease,
            Backend::InProcess(_) | Backend::Transaction(_) => FOREVER,
        };
        Owner::new(self.token, lease)
    }

    fn label(&self) -> JournalLabel {
        let Some(method) = self.scope.method() else {
            let key = String::from_utf8_lossy(self.scope.key());
            return JournalLabel {
                route: "once".to_owned(),
                subject: None,
                reference: Some(JournalLabel::text(&key)),
            };
        };
        let route = match self.policy.metrics.route() {
            "" => self.policy.handler,
            route => route,
        };
        JournalLabel {
            route: format!("{method} {route}"),
            subject: self.scope.subject().map(JournalLabel::text),
            reference: None,
        }
    }
}

/// A request that has seen a journal must not fail open, so no error counts as an outage.
fn fail_closed(error: StoreError) -> StoreError {
    match error.kind() {
        StoreErrorKind::Unreadable => error,
        _ => {
            StoreError::busy("the key has a journal, which could not be written").with_source(error)
        }
    }
}
