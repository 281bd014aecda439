//! Keeps an unknown outcome as a journal whose only step is the whole run.
//!
//! With `on_lost_run = "unknown"` this journal is the claim, so that a crash leaves it in the list.
//! After `Verdict::Withhold` it replaces the claim.

use std::{sync::Arc, time::Duration};

use super::Request;
use crate::{
    error::StoreError,
    record::{Record, Token},
    settings::OnLostRun,
    store::{
        self, Entry, EntryVersion, JournalEntry, Put, Swap,
        claim_rules::{ClaimOutcome, CompleteOutcome},
        journal::{Journal, MAX_CONFLICTS, Step, too_many_conflicts},
        journals_of,
    },
};

impl Request {
    /// True if a crash or a panic makes the outcome of the whole run unknown.
    pub(super) fn is_unknown_if_lost(&self) -> bool {
        self.policy.on_lost_run == OnLostRun::Unknown
    }

    fn whole_run(&self) -> Journal {
        let mut journal = self.new_journal();
        journal.content.steps = vec![Step::whole_run(
            self.engine.settings.workflows.call_margin(),
        )];
        journal
    }

    pub(super) async fn put_whole_run(&self) -> store::Result<Put> {
        let journal = self.whole_run();
        let put = self
            .store()
            .put(&self.key, journal.to_entry(), journal.lifetime())
            .await?;
        if let Put::Written { .. } = put {
            *self.whole_run_version.lock() = Some(journal.version);
        }
        Ok(put)
    }

    /// Says what a journal means for the claim of a request without a workflow.
    pub(super) async fn meet_journal(
        &self,
        stored: Box<JournalEntry>,
    ) -> store::Result<ClaimOutcome> {
        let mut journal = Journal::read(&stored)?;
        let expected = journal.entry_version();
        if journal.is_owned_by(self.token) {
            // The reply to an earlier claim was lost. The write starts the lease again.
            journal = self.whole_run();
            if let Swap::Written { .. } = journal.replace(self.store(), &self.key, expected).await?
            {
                *self.whole_run_version.lock() = Some(journal.version);
                return Ok(ClaimOutcome::Claimed);
            }
            return Ok(ClaimOutcome::InProgress {
                fingerprint: self.fingerprint,
                lease_left: None,
            });
        }
        if let lease_left @ Some(_) = journal.lease_left()
            && self.compare(&journal.fingerprint).is_ok()
        {
            return Ok(ClaimOutcome::InProgress {
                fingerprint: journal.fingerprint,
                lease_left,
            });
        }
        if journal.is_whole_run() && journal.lease_left().is_none() && journal.expire_future_try() {
            journal.content.owner = None;
            journal.replace(self.store(), &self.key, expected).await?;
        }
        Ok(ClaimOutcome::Journal(stored))
    }

    /// Replaces the journal with the record. Returns false if the journal has another version.
    pub(super) async fn close_whole_run(
        &self,
        version: Token,
        record: &Arc<Record>,
        lifetime: Duration,
    ) -> store::Result<bool> {
        let new = Entry::Record {
            token: self.token,
            record: Arc::clone(record),
        };
        let expected = EntryVersion::Journal { version };
        let swap = journals_of(self.store())?.swap(&self.key, expected, Some(new), lifetime);
        Ok(matches!(swap.await?, Swap::Written { .. }))
    }

    /// Stores the record of a run that has found a journal under its key.
    pub(super) async fn complete_over_journal(
        &self,
        stored: Box<JournalEntry>,
        record: &Arc<Record>,
        lifetime: Duration,
    ) -> store::Result<CompleteOutcome> {
        let journal = Journal::read(&stored)?;
        if journal.is_owned_by(self.token) {
            let is_closed = self
                .close_whole_run(journal.version, record, lifetime)
                .await?;
            return is_closed
                .then_some(CompleteOutcome::Stored)
                .ok_or_else(too_many_conflicts);
        }
        if journal.lease_left().is_some() {
            // If the other request fails, this record must still prevent a third run.
            return Err(StoreError::busy(
                "another request with the same key is running",
            ));
        }
        Ok(CompleteOutcome::Journal(stored))
    }

    /// Deletes `stored` if it is the journal of this run. Returns the entry that is left.
    pub(super) async fn delete_whole_run(
        &self,
        mut stored: Option<Entry>,
    ) -> store::Result<Option<Entry>> {
        for _ in 0..MAX_CONFLICTS {
            let Some(journal) = Journal::owned_by(self.token, stored.as_ref())? else {
                return Ok(stored);
            };
            let delete = journals_of(self.store())?.swap(
                &self.key,
                journal.entry_version(),
                None,
                Duration::ZERO,
            );
            stored = match delete.await? {
                Swap::Written { .. } => None,
                Swap::Rejected { stored } => stored,
            };
        }
        Err(too_many_conflicts())
    }

    /// Stores that the outcome of the whole run is unknown. If another request has succeeded
    /// meanwhile, returns its record.
    pub(super) async fn withhold(&self) -> store::Result<Option<Arc<Record>>> {
        let store = self.store();
        let mut unknown = self.whole_run();
        unknown.content.owner = None;
        self.engine.journal_limit.left_open(&unknown);
        let mut stored = Some(Entry::Claim(self.claim()));
        for _ in 0..MAX_CONFLICTS {
            let Some(entry) = stored else {
                stored = match store
                    .put(&self.key, unknown.to_entry(), unknown.lifetime())
                    .await?
                {
                    Put::Written { .. } => return Ok(None),
                    Put::Rejected { stored } => Some(stored),
                    Put::Locked => break,
                };
                continue;
            };
            match &entry {
                Entry::Record { record, .. } => return Ok(Some(Arc::clone(record))),
                Entry::Journal(stored) if stored.state.is_open() => {
                    // The owner of a whole run may still free the key, so its journal is replaced.
                    // Any other journal stays open by itself.
                    let journal = Journal::read(stored)?;
                    if !(journal.is_whole_run() && journal.content.owner.is_some()) {
                        return Ok(None);
                    }
                    unknown.opened_at = journal.opened_at;
                }
                Entry::Claim(_) | Entry::Journal(_) => {}
            }
            stored = match unknown.replace(store, &self.key, entry.version()).await? {
                Swap::Written { .. } => return Ok(None),
                Swap::Rejected { stored } => stored,
            };
        }
        Err(too_many_conflicts())
    }
}
