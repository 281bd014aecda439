//! Claims, renews, completes and releases a key that may have a journal.
//!
//! `put` and `remove` never change a journal: they only return it. Each change is then a
//! compare-and-set, so only the owner writes, and a command that arrives late changes nothing.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use super::{Request, backend::Backend};
use crate::{
    clock,
    error::{StoreError, StoreErrorKind},
    fingerprint::Payloads,
    record::Record,
    settings::OnLostRun,
    store::{
        self, Entry, EntryVersion, JournalEntry, Put, Swap,
        claim_rules::{self, ClaimOutcome, CompleteOutcome, RenewOutcome},
        journal::{Journal, JournalLabel, Owner, Step, StepKind, WEEK},
        journals_of,
    },
};

/// A compare-and-set is repeated if another write came first, up to this many times.
const MAX_CONFLICTS: usize = 4;

fn too_many_conflicts() -> StoreError {
    StoreError::busy("other writes kept changing the journal")
}

impl Request {
    /// Claims the key, or takes over its journal. Returns [`ClaimOutcome::Journal`] only for a
    /// journal that this request must not take over.
    pub(super) async fn claim_key(&self) -> store::Result<ClaimOutcome> {
        match claim_rules::claim_outcome(self.put_claim().await?, self.fingerprint) {
            // A request that has seen a journal must not fail open, so no error counts as an
            // outage.
            ClaimOutcome::Journal(stored) => {
                Box::pin(self.take_over(stored))
                    .await
                    .map_err(|error| match error.kind() {
                        StoreErrorKind::Unreadable => error,
                        _ => StoreError::busy("the journal was not taken over").with_source(error),
                    })
            }
            outcome => Ok(outcome),
        }
    }

    /// With `on_lost_run = "unknown"` the claim is a journal, so that a crash leaves it in the
    /// list.
    async fn put_claim(&self) -> store::Result<Put> {
        let store = self.store();
        if !self.is_unknown_if_lost() {
            return store
                .put(&self.key, Entry::Claim(self.claim()), self.claim_lifetime())
                .await;
        }
        let journal = Box::new(self.with_whole_run(self.new_journal()));
        let put = store
            .put(&self.key, journal.to_entry(), journal.lifetime())
            .await?;
        if let Put::Written { .. } = put {
            self.set_journal(*journal);
        }
        Ok(put)
    }

    async fn take_over(&self, stored: Box<JournalEntry>) -> store::Result<ClaimOutcome> {
        let mut journal = Journal::read(&stored)?;
        let expected = EntryVersion::Journal {
            version: stored.version,
        };
        if journal.is_owned_by(self.token) {
            // The reply to an earlier claim was lost.
        } else if let lease_left @ Some(_) = journal.lease_left() {
            return Ok(ClaimOutcome::InProgress {
                fingerprint: journal.fingerprint,
                lease_left,
            });
        } else if journal.is_open() {
            let is_retry = journal.fingerprint.compare(&self.fingerprint) == Payloads::Same;
            if journal.expire_future_try() {
                journal.content.owner = None;
                journal.replace(self.store(), &self.key, expected).await?;
            }
            if !is_retry || journal.needs_decision() || !self.policy.may_have_steps {
                return Ok(ClaimOutcome::Journal(stored));
            }
        } else if self.is_transactional() {
            // An empty journal only keeps a salt, which a handler without steps does not need.
            journals_of(self.store())?
                .swap(&self.key, expected, None, Duration::ZERO)
                .await?;
            return Ok(claim_rules::claim_outcome(
                self.put_claim().await?,
                self.fingerprint,
            ));
        } else {
            journal = self.reuse_empty(&journal);
            if self.is_unknown_if_lost() {
                journal = self.with_whole_run(journal);
            }
        }
        journal.content.owner = Some(self.owner());
        if let Swap::Rejected { .. } = journal.replace(self.store(), &self.key, expected).await? {
            return Ok(ClaimOutcome::InProgress {
                fingerprint: self.fingerprint,
                lease_left: None,
            });
        }
        self.set_journal(journal);
        Ok(ClaimOutcome::Claimed)
    }

    pub(super) async fn renew(&self) -> store::Result<RenewOutcome> {
        let outcome = claim_rules::renew_outcome(self.put_claim().await?);
        let RenewOutcome::Journal(stored) = outcome else {
            return Ok(outcome);
        };
        let mut journal = Journal::read(&stored)?;
        if !journal.is_owned_by(self.token) {
            return Ok(RenewOutcome::Lost);
        }
        if let Some(run) = journal.content.steps.last_mut()
            && run.kind == StepKind::Run
        {
            // The run can begin a call at any moment, so its margin counts from the last renewal.
            run.last_try = None;
        }
        // The version stays the same, so that the next write of a step still succeeds.
        let entry = journal.to_entry();
        let swap = journals_of(self.store())?.swap(
            &self.key,
            entry.version(),
            Some(entry),
            journal.lifetime(),
        );
        let is_owner = match swap.await? {
            Swap::Written { .. } => true,
            // If a step of this request came first, its write has renewed the lease.
            Swap::Rejected { stored } => self.own_journal(stored.as_ref())?.is_some(),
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
        mut lifetime: Duration,
    ) -> store::Result<CompleteOutcome> {
        let Self { key, token, .. } = self;
        let mut record = Arc::clone(record);
        let mut version = self.journal.lock().as_ref().map(|journal| journal.version);
        for _ in 0..MAX_CONFLICTS {
            if let Some(version) = version {
                let new = Entry::Record {
                    token: *token,
                    record: Arc::clone(&record),
                };
                let swap = journals_of(self.store())?.swap(
                    key,
                    EntryVersion::Journal { version },
                    Some(new),
                    lifetime,
                );
                if let Swap::Written { .. } = swap.await? {
                    self.engine.journal_limit.closed(self);
                    return Ok(CompleteOutcome::Stored);
                }
            }
            let outcome =
                claim_rules::complete(self.store(), key, *token, Arc::clone(&record), lifetime)
                    .await?;
            let CompleteOutcome::Journal(stored) = &outcome else {
                return Ok(outcome);
            };
            if self.has_steps() {
                return Ok(outcome);
            }
            let journal = Journal::read(stored)?;
            if !journal.is_owned_by(*token) {
                if journal.lease_left().is_some() {
                    // If the other request fails, this record must still prevent a third run.
                    return Err(StoreError::busy(
                        "another request with the same key is running",
                    ));
                }
                if journal.is_open() {
                    return Ok(outcome);
                }
                Arc::make_mut(&mut record).closes_journal = true;
                lifetime = lifetime.max(WEEK);
            }
            version = Some(journal.version);
        }
        Err(too_many_conflicts())
    }

    /// Stores that the outcome of the whole run is unknown. If another request has succeeded
    /// meanwhile, returns its record.
    pub(super) async fn withhold(&self) -> store::Result<Option<Arc<Record>>> {
        let unknown = |journal| {
            let mut journal = self.with_whole_run(journal);
            journal.content.owner = None;
            journal
        };
        let store = self.store();
        let mut stored = Some(Entry::Claim(self.claim()));
        for _ in 0..MAX_CONFLICTS {
            let Some(entry) = stored else {
                let journal = unknown(self.new_journal());
                stored = match store
                    .put(&self.key, journal.to_entry(), journal.lifetime())
                    .await?
                {
                    Put::Written { .. } => return Ok(None),
                    Put::Rejected { stored } => Some(stored),
                    Put::Locked => break,
                };
                continue;
            };
            let mut journal = unknown(match &entry {
                Entry::Record { record, .. } => return Ok(Some(Arc::clone(record))),
                Entry::Claim(_) => self.new_journal(),
                Entry::Journal(stored) if stored.state.is_open() => {
                    let journal = Journal::read(stored)?;
                    // Another run without steps may still free the key, so its journal is replaced.
                    // Any other journal stays open by itself.
                    let is_other_run =
                        journal.is_whole_run_in_doubt() && journal.content.owner.is_some();
                    if !journal.is_owned_by(self.token) && !is_other_run {
                        return Ok(None);
                    }
                    journal
                }
                Entry::Journal(stored) => self.reuse_empty(&Journal::read(stored)?),
            });
            stored = match journal.replace(store, &self.key, entry.version()).await? {
                Swap::Written { .. } => return Ok(None),
                Swap::Rejected { stored } => stored,
            };
        }
        Err(too_many_conflicts())
    }

    /// Removes the claim, or ends the ownership of the journal. If another request has succeeded
    /// meanwhile, returns its record.
    ///
    /// This starts from the stored journal, which may have a step whose reply was lost.
    pub(super) async fn release(&self) -> store::Result<Option<Arc<Record>>> {
        let store = self.store();
        let mut stored = store.remove(&self.key, self.token).await?;
        for _ in 0..MAX_CONFLICTS {
            if let Some(Entry::Record { record, .. }) = stored {
                return Ok(Some(record));
            }
            let Some(mut journal) = self.own_journal(stored.as_ref())? else {
                return Ok(None);
            };
            journal.content.owner = None;
            journal.remove_whole_run();
            journal.expire_future_try();
            if journal.is_open() {
                self.engine.journal_limit.left_open(&journal);
            }
            let expected = EntryVersion::Journal {
                version: journal.version,
            };
            let swap = if journal.is_open() || journal.content.salt.is_some() {
                journal.replace(store, &self.key, expected).await?
            } else {
                journals_of(store)?
                    .swap(&self.key, expected, None, Duration::ZERO)
                    .await?
            };
            stored = match swap {
                Swap::Written { .. } => return Ok(None),
                Swap::Rejected { stored } => stored,
            };
        }
        Err(too_many_conflicts())
    }

    /// From now on, only the journal decides what a retry does.
    pub(crate) fn begin_steps(&self) {
        self.has_steps.store(true, Ordering::Relaxed);
    }

    /// Returns the journal for the next step, and the entry that its write must replace.
    pub(crate) fn journal_for_step(&self) -> (Journal, EntryVersion) {
        let Some(mut journal) = self.journal.lock().as_deref().cloned() else {
            return (
                self.new_journal(),
                EntryVersion::Claim { token: self.token },
            );
        };
        let expected = EntryVersion::Journal {
            version: journal.version,
        };
        journal.remove_whole_run();
        if !journal.is_open() {
            journal = self.reuse_empty(&journal);
        }
        (journal, expected)
    }

    /// Call this after the store has confirmed a write of the journal.
    pub(crate) fn set_journal(&self, journal: Journal) {
        *self.journal.lock() = Some(Box::new(journal));
    }

    /// The number of steps that a retry must meet.
    pub(crate) fn recorded_steps(&self) -> usize {
        match self.journal.lock().as_deref() {
            Some(journal) if journal.is_open() && !journal.is_whole_run_in_doubt() => {
                journal.content.steps.len()
            }
            _ => 0,
        }
    }

    /// True once the handler has reached its first step.
    pub(crate) fn has_steps(&self) -> bool {
        self.has_steps.load(Ordering::Relaxed)
    }

    /// True if providers may know keys from this week, so that the record must outlast the week.
    pub(super) fn closes_journal(&self) -> bool {
        let has_salt = self
            .journal
            .lock()
            .as_ref()
            .is_some_and(|journal| journal.content.salt.is_some());
        // The work of `once` has no method, and never has provider keys.
        self.has_steps() || (has_salt && self.scope.method().is_some())
    }

    /// True if a crash or a panic makes the outcome of the whole run unknown.
    pub(super) fn is_unknown_if_lost(&self) -> bool {
        self.policy.on_lost_run == OnLostRun::Unknown
            && !self.has_steps()
            && self.recorded_steps() == 0
    }

    fn own_journal(&self, stored: Option<&Entry>) -> store::Result<Option<Journal>> {
        let Some(Entry::Journal(stored)) = stored else {
            return Ok(None);
        };
        Ok(Some(Journal::read(stored)?).filter(|journal| journal.is_owned_by(self.token)))
    }

    fn new_journal(&self) -> Journal {
        let mut journal = Journal::new(self.fingerprint);
        journal.caller = self.scope.caller_id();
        journal.content.owner = Some(self.owner());
        journal.content.label = self.label();
        journal.content.retention_ms = clock::to_millis(self.policy.retention);
        journal
    }

    /// Only the salt of an empty journal matters.
    fn reuse_empty(&self, empty: &Journal) -> Journal {
        let mut journal = self.new_journal();
        journal.content.salt = empty.content.salt;
        journal
    }

    fn with_whole_run(&self, mut journal: Journal) -> Journal {
        journal.remove_whole_run();
        journal
            .content
            .steps
            .push(Step::whole_run(self.engine.settings.call_margin()));
        journal
    }

    fn owner(&self) -> Owner {
        // A store in this process disappears together with the owner, so no lease needs to expire.
        let lease = match self.backend {
            Backend::Leased(_) => self.policy.lease,
            Backend::InProcess(_) | Backend::Transaction(_) => Duration::MAX,
        };
        Owner::new(self.token, lease)
    }

    fn label(&self) -> JournalLabel {
        let Some(method) = self.scope.method() else {
            let key = String::from_utf8_lossy(self.scope.key());
            return JournalLabel {
                route: "once".to_owned(),
                subject: None,
                reference: Some(key.into()),
            };
        };
        let route = match self.policy.metrics.route() {
            "" => self.policy.handler,
            route => route,
        };
        JournalLabel {
            route: format!("{method} {route}"),
            subject: self.scope.subject().map(str::to_owned),
            reference: None,
        }
    }
}
