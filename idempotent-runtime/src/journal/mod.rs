//! The saved progress of a workflow, and how it is read from and written to a store. `format.rs`
//! has its JSON, and `rules.rs` says how steps, attempts and operators change it.

pub(crate) mod id;
mod rules;
mod format;
mod step;
mod notes;

use std::time::Duration;

#[cfg(feature = "workflow")]
pub(crate) use self::format::StoredWorkflow;
use self::format::{FORMAT_VERSION, unreadable};
pub(crate) use self::{
    format::{ClosedContent, Content, IdleUntil, Owner, shorten},
    step::{SharedStep, Step, StepState},
};
pub use self::{
    format::{JournalLabel, ParkReason},
    step::StepKind,
};
use crate::{
    clock::{self, UnixMillis},
    error::StoreError,
    key::{CallerId, Fingerprint, StorageKey},
    record::Token,
    store::{Entry, EntryVersion, JournalEntry, JournalState, Schedule, Store, Swap, journals_of},
};

/// Provider keys change every week. The record that closes a journal lasts as long, so a new
/// request with the same idempotency key always gets new provider keys. A retry after a loss of
/// data usually gets the old provider keys, which random keys would not allow.
pub(crate) const WEEK: Duration = Duration::from_hours(7 * 24);
/// A compare-and-set is repeated if another write came first, up to this many times.
pub(crate) const MAX_CONFLICTS: usize = 8;

#[derive(Clone)]
#[cfg_attr(test, derive(Debug))]
pub(crate) struct Journal {
    pub(crate) version: Token,
    pub(crate) fingerprint: Fingerprint,
    pub(crate) caller: Option<CallerId>,
    /// `None` until the journal is stored.
    pub(crate) opened_at: Option<UnixMillis>,
    pub(crate) read_at: UnixMillis,
    pub(crate) written_at: UnixMillis,
    pub(crate) content: Content,
}

/// What a journal keeps of a failed attempt.
#[derive(Clone, Copy)]
pub(crate) struct FailureReport<'a> {
    pub(crate) message: &'a str,
    /// Set if another attempt would fail in the same way.
    pub(crate) park_reason: Option<ParkReason>,
}

impl Journal {
    pub(crate) fn new(fingerprint: Fingerprint) -> Self {
        let content = Content {
            format: FORMAT_VERSION,
            ..Content::default()
        };
        Self {
            version: Token::unique(),
            fingerprint,
            caller: None,
            opened_at: None,
            read_at: 0,
            written_at: 0,
            content,
        }
    }

    pub(crate) fn read(entry: &JournalEntry) -> Result<Self, StoreError> {
        let content = serde_json::from_slice::<Content>(entry.last_line()).ok();
        let content = content.filter(|content| content.format == FORMAT_VERSION);
        let mut journal = Self {
            version: entry.version,
            fingerprint: entry.fingerprint,
            caller: entry.caller,
            opened_at: entry.opened_at,
            read_at: 0,
            written_at: 0,
            content: content.ok_or_else(unreadable)?,
        };
        journal.stamp(entry.written_at);
        journal.read_at = entry.read_at;
        if journal.has_negative_time() {
            return Err(unreadable());
        }
        Ok(journal)
    }

    /// Only a damaged journal has a negative time. Subtractions with it could overflow.
    fn has_negative_time(&self) -> bool {
        let lease = self.content.owner.map(|owner| owner.lease_ms);
        let steps = self.content.steps.iter();
        let tries = steps.flat_map(|step| [step.first_try, step.last_try]);
        let idle = self
            .content
            .workflow
            .as_ref()
            .map(|workflow| workflow.idle_ms);
        let times = tries.chain([self.opened_at, Some(self.written_at), lease, idle]);
        times.flatten().any(i64::is_negative)
    }

    /// Returns the journal in `stored`, if it is one and has this owner.
    pub(crate) fn owned_by(
        token: Token,
        stored: Option<&Entry>,
    ) -> Result<Option<Self>, StoreError> {
        let Some(Entry::Journal(stored)) = stored else {
            return Ok(None);
        };
        Ok(Some(Self::read(stored)?).filter(|journal| journal.is_owned_by(token)))
    }

    /// Like [`owned_by`](Self::owned_by), unless another writer has found the lease ended.
    pub(crate) fn held_by(
        token: Token,
        stored: Option<&Entry>,
    ) -> Result<Option<Self>, StoreError> {
        let is_held = |journal: &Self| {
            journal
                .content
                .owner
                .is_some_and(|owner| owner.lease_ms > 0)
        };
        Ok(Self::owned_by(token, stored)?.filter(is_held))
    }

    /// Fills in the times that the write at `now` has left out.
    pub(crate) fn stamp(&mut self, now: UnixMillis) {
        let opened_at = *self.opened_at.get_or_insert(now);
        if self.ends_idle_time()
            && let Some(workflow) = &mut self.content.workflow
        {
            workflow.idle_until = None;
            workflow.idle_ms = now.saturating_sub(opened_at).max(0);
        }
        self.written_at = now;
        self.read_at = now;
        for step in &mut self.content.steps {
            if step.first_try.is_none() || step.last_try.is_none() {
                let step = step.make_mut();
                step.first_try.get_or_insert(now);
                step.last_try.get_or_insert(now);
            }
        }
    }

    fn ends_idle_time(&self) -> bool {
        let workflow = self.content.workflow.as_ref();
        match workflow.and_then(|workflow| workflow.idle_until) {
            None => false,
            Some(IdleUntil::FirstStep) => !self.content.steps.is_empty(),
            Some(IdleUntil::EndOfWait) => self.waiting_step().is_none(),
        }
    }

    pub(crate) fn to_entry(&self) -> Entry {
        Entry::Journal(self.to_stored())
    }

    pub(crate) fn to_stored(&self) -> Box<JournalEntry> {
        let workflow = self.content.workflow.as_ref();
        Box::new(JournalEntry {
            version: self.version,
            fingerprint: self.fingerprint,
            state: self.state(),
            caller: self.caller,
            schedule: workflow
                .filter(|workflow| !workflow.is_paused)
                .map(|workflow| Schedule {
                    workflow: workflow.name.clone(),
                    due_in: self.due_in(),
                }),
            content: self.to_lines(),
            opened_at: self.opened_at,
            stuck_since: self.stuck_since(),
            written_at: self.written_at,
            read_at: self.read_at,
        })
    }

    pub(crate) fn entry_version(&self) -> EntryVersion {
        EntryVersion::Journal {
            version: self.version,
        }
    }

    /// Writes this journal with a new version, if the stored entry is the `expected` one.
    pub(crate) async fn replace(
        &mut self,
        store: &dyn Store,
        key: &StorageKey,
        expected: EntryVersion,
    ) -> Result<Swap, StoreError> {
        self.version = Token::unique();
        match self.swap(store, key, expected).await? {
            Swap::Written { at } => self.stamp(at),
            // The command was sent twice, because the first reply was lost.
            Swap::Rejected {
                stored: Some(Entry::Journal(stored)),
            } if stored.version == self.version => *self = Self::read(&stored)?,
            rejected @ Swap::Rejected { .. } => return Ok(rejected),
        }
        Ok(Swap::Written {
            at: self.written_at,
        })
    }

    /// Applies `change` to the open journal under `key`, and writes it if `change` returns true.
    /// Begins again if another write came first. Returns `None` if there is no open journal.
    pub(crate) async fn update(
        store: &dyn Store,
        key: &StorageKey,
        mut change: impl FnMut(&mut Self) -> bool,
    ) -> Result<Option<Self>, StoreError> {
        let mut stored = store.get(key).await?;
        for _ in 0..MAX_CONFLICTS {
            let mut journal = match &stored {
                Some(Entry::Journal(entry)) if entry.state.is_open() => Self::read(entry)?,
                _ => return Ok(None),
            };
            let expected = journal.entry_version();
            if change(&mut journal)
                && let Swap::Rejected { stored: newer } =
                    journal.replace(store, key, expected).await?
            {
                stored = newer;
                continue;
            }
            return Ok(Some(journal));
        }
        Err(too_many_conflicts())
    }

    /// Writes this journal and keeps its version.
    pub(crate) async fn swap(
        &self,
        store: &dyn Store,
        key: &StorageKey,
        expected: EntryVersion,
    ) -> Result<Swap, StoreError> {
        let new = Some(self.to_entry());
        journals_of(store)?
            .swap(key, expected, new, self.lifetime())
            .await
    }

    fn state(&self) -> JournalState {
        if self.keeps_crashing() {
            JournalState::Crashing
        } else if self.step_in_doubt().is_some() {
            JournalState::InDoubt
        } else if self.waiting_step().is_some() {
            JournalState::Waiting
        } else if self.content.workflow.is_some() {
            JournalState::Open
        } else {
            JournalState::Empty
        }
    }

    /// The time from the last write until the worker continues.
    pub(crate) fn due_in(&self) -> Option<Duration> {
        let workflow = self.content.workflow.as_ref()?;
        let lease_ms = self.content.owner.map_or(0, |owner| owner.lease_ms);
        let millis = lease_ms.saturating_add(workflow.backoff_ms);
        (!workflow.waits_for_operator()).then(|| clock::from_millis(millis))
    }

    /// Before its first write, the workflow cannot have had an effect.
    pub(crate) fn is_stored(&self) -> bool {
        self.opened_at.is_some()
    }

    pub(crate) fn is_open(&self) -> bool {
        self.state().is_open()
    }

    pub(crate) fn lifetime(&self) -> Duration {
        if self.is_open() { Duration::MAX } else { WEEK }
    }

    pub(crate) fn age(&self) -> Duration {
        clock::from_millis(self.opened_at.map_or(0, |opened| self.read_at - opened))
    }

    /// The time from which `skip_after` counts. In a wait, the due time that its last "not yet" has
    /// set. `None` means the time of the next write.
    pub(crate) fn stuck_since(&self) -> Option<UnixMillis> {
        let workflow = self.content.workflow.as_ref();
        let idle_ms = workflow.map_or(0, |workflow| workflow.idle_ms);
        let opened_at = self.opened_at.filter(|_| !self.ends_idle_time())?;
        Some(opened_at.saturating_add(idle_ms))
    }

    pub(crate) fn stuck_age(&self) -> Duration {
        clock::from_millis(self.stuck_since().map_or(0, |since| self.read_at - since))
    }

    /// The time that counts for `skip_after`.
    pub(crate) fn active_time(&self) -> Duration {
        let workflow = self.content.workflow.as_ref();
        let is_idle = workflow.is_some_and(|workflow| workflow.idle_until.is_some());
        let since = self.stuck_since().filter(|_| !is_idle);
        clock::from_millis(since.map_or(0, |since| self.read_at - since))
    }

    /// Returns the last step if it is a wait without a result.
    pub(crate) fn waiting_step(&self) -> Option<&Step> {
        self.last_step()
            .filter(|step| step.state == StepState::Waiting)
    }

    fn last_step(&self) -> Option<&Step> {
        self.content.steps.last().map(|step| &**step)
    }

    pub(crate) fn step_in_doubt(&self) -> Option<&Step> {
        self.last_step().filter(|step| step.is_in_doubt())
    }

    pub(crate) fn is_owned_by(&self, token: Token) -> bool {
        self.content.owner.map(Owner::token) == Some(token)
    }

    /// `None` if no lease runs.
    pub(crate) fn lease_left(&self) -> Option<Duration> {
        self.time_left(clock::from_millis(self.content.owner?.lease_ms))
    }

    /// What is left of a `period` that began with the last write. A write that lies more than this
    /// period in the future counts as expired, so a clock that was set back prolongs nothing.
    fn time_left(&self, period: Duration) -> Option<Duration> {
        let passed = Duration::from_millis(self.read_at.abs_diff(self.written_at));
        Some(period.saturating_sub(passed)).filter(|left| !left.is_zero())
    }
}

pub(crate) fn too_many_conflicts() -> StoreError {
    StoreError::busy("other writes kept changing the journal")
}
