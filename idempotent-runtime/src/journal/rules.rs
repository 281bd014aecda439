//! The rules of a journal. Each function changes a copy, which its caller writes by
//! compare-and-set.

use std::{mem, time::Duration};

use sha2::{Digest, Sha256};

use super::{FailureReport, IdleUntil, Journal, ParkReason, Step, StepState, WEEK, shorten};
use crate::{
    clock::{self, FOREVER, UnixMillis},
    key::StorageKey,
    random,
    record::Token,
    store::{
        Entry,
        journal_entry::{due_at, is_overdue},
    },
};

/// After this many lost attempts in a row, the next attempt waits.
const CRASH_THRESHOLD: u32 = 3;
/// The first backoff after lost attempts. It doubles without a limit, so an input that kills its
/// process does so at most 15 times on its first day.
const MIN_CRASH_BACKOFF: Duration = Duration::from_secs(30);
/// After this many failed attempts in a row, a client's retry waits for the backoff too. Otherwise one
/// client could use up the rate limit of a provider that is failing.
const MAX_IMMEDIATE_RETRIES: u32 = 10;
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const MAX_CHECK_INTERVAL: Duration = Duration::from_hours(1);
/// If the check after a wake-up says "not yet", this many follow soon: after 5, 10 and 20 more
/// seconds. With the default interval of the worker, they end within a minute.
const EARLY_CHECKS: u32 = 3;
const MAX_ERROR_CHARS: usize = 1000;

impl Step {
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.kind == other.kind
            && self.name == other.name
            && self.input_digest == other.input_digest
    }

    /// A try that begins later may reach the provider after it has forgotten the key.
    pub(crate) fn retry_deadline(&self) -> UnixMillis {
        let window = self.key_lifetime_ms.saturating_sub(self.margin_ms).max(0);
        self.first_try.unwrap_or_default().saturating_add(window)
    }

    /// A first try in the future means that the clock was set back, so the age of the key is
    /// unknown.
    fn may_retry_at(&self, now: UnixMillis) -> bool {
        self.key_lifetime_ms == Self::SAFE_TO_REPEAT
            || self
                .first_try
                .is_some_and(|first| (first..self.retry_deadline()).contains(&now))
    }

    /// Returns the key of this call. It has the form of a UUID of version 4, because some providers
    /// accept no other version. The key does not depend on the fingerprint, so a changed payload
    /// cannot cause a second charge after the store has lost the journal.
    pub(crate) fn provider_key(
        &self,
        namespace: &str,
        key: &StorageKey,
        opened_at: UnixMillis,
        position: usize,
    ) -> String {
        let salt = match self.salt {
            Some(random) => format!("random {random}"),
            None => format!("week {}", opened_at / clock::to_millis(WEEK)),
        };
        let name = &self.name;
        let digest = Sha256::digest(format!(
            "idempotent step 1\n{namespace}\n{key}\n{salt}\n{position}\n{name}"
        ));
        let uuid =
            uuid::Builder::from_random_bytes(digest.first_chunk().copied().unwrap_or_default());
        uuid.into_uuid().to_string()
    }
}

/// Attempts.
impl Journal {
    /// True if a step is in doubt and must not run again.
    pub(crate) fn needs_decision(&self) -> bool {
        self.parked() == Some(ParkReason::NeedsDecision)
            || self
                .step_in_doubt()
                .is_some_and(|step| !step.may_retry_at(self.read_at))
    }

    pub(crate) fn parked(&self) -> Option<ParkReason> {
        self.content.workflow.as_ref()?.parked
    }

    pub(crate) fn is_paused(&self) -> bool {
        let workflow = self.content.workflow.as_ref();
        workflow.is_some_and(|workflow| workflow.is_paused)
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.content
            .workflow
            .as_ref()
            .is_some_and(|workflow| workflow.is_cancelled)
    }

    /// True if an earlier attempt has failed or was lost.
    pub(crate) fn follows_failure(&self) -> bool {
        let workflow = self.content.workflow.as_ref();
        workflow.is_some_and(|workflow| workflow.last_error.is_some())
    }

    pub(crate) fn due_at(&self) -> Option<UnixMillis> {
        due_at(self.written_at, self.due_in())
    }

    pub(crate) fn is_due(&self) -> bool {
        self.due_at().is_some_and(|due| due <= self.read_at)
    }

    /// True if the journal is due, and was recently woken or is between two steps. Time matters
    /// there, because a provider key can expire, and `skip_after` counts. It does not matter before
    /// the first step, or for the regular check of a wait.
    pub(crate) fn is_urgent(&self) -> bool {
        let workflow = self.content.workflow.as_ref();
        let is_active = workflow.is_some_and(|workflow| workflow.idle_until.is_none());
        self.is_due() && (is_active || self.early_checks() > 0)
    }

    pub(crate) fn is_overdue(&self) -> bool {
        is_overdue(self.due_at(), self.read_at)
    }

    /// True if the next attempt, or the running one, follows a backoff after lost attempts.
    pub(super) fn keeps_crashing(&self) -> bool {
        self.content.workflow.as_ref().is_some_and(|workflow| {
            workflow.lost_attempts >= CRASH_THRESHOLD && !workflow.waits_for_operator()
        })
    }

    /// True during the backoff after lost attempts. Only `resume` or a decision can shorten it.
    pub(crate) fn waits_after_crashes(&self) -> bool {
        self.crash_backoff_left().is_some()
    }

    /// True during the backoff after many failed attempts. A wait has its own rule:
    /// [`waits_for_next_check`](Self::waits_for_next_check).
    pub(crate) fn waits_after_failures(&self) -> bool {
        let workflow = self.content.workflow.as_ref();
        workflow.is_some_and(|workflow| workflow.failures >= MAX_IMMEDIATE_RETRIES)
            && self.waiting_step().is_none()
            && self.time_left(self.due_in().unwrap_or_default()).is_some()
    }

    fn crash_backoff_left(&self) -> Option<Duration> {
        let is_lost = self.content.owner.is_some() && self.lease_left().is_none();
        self.time_left(self.due_in()?).filter(|_| is_lost)
    }

    /// Makes the journal due with the next write. A running attempt keeps the journal, and a backoff
    /// after crashes continues.
    pub(crate) fn end_backoff(&mut self) {
        if self.lease_left().is_some() {
            return;
        }
        let backoff = self.crash_backoff_left().unwrap_or_default();
        self.end_lease();
        if let Some(workflow) = &mut self.content.workflow {
            workflow.backoff_ms = clock::to_millis(backoff);
        }
    }

    /// Keeps the next write from renewing a lease that has ended. The owner stays, because it may be
    /// alive and know the result of its call.
    fn end_lease(&mut self) {
        if let Some(owner) = &mut self.content.owner {
            owner.lease_ms = 0;
        }
    }

    /// Prepares a takeover, or parks the journal if no attempt may begin.
    ///
    /// A crash can store nothing. So the takeover stores the backoff that applies if this attempt
    /// is lost too, before any code of the application runs.
    pub(crate) fn begin_attempt(&mut self) {
        let is_lost = self.content.owner.is_some();
        self.end_lease();
        self.park_if_undecided();
        let Some(workflow) = &mut self.content.workflow else {
            return;
        };
        workflow.is_woken = false;
        if is_lost {
            let message = "an attempt was lost: its process has died, or could not reach the store";
            workflow.last_error = Some(message.to_owned());
        }
        if workflow.parked.is_some() {
            return;
        }
        workflow.lost_attempts = workflow.lost_attempts.saturating_add(is_lost.into());
        let with_this_one = workflow.lost_attempts.saturating_add(1);
        workflow.backoff_ms = with_this_one
            .checked_sub(CRASH_THRESHOLD)
            .map_or(0, |doublings| {
                clock::to_millis(clock::backoff(MIN_CRASH_BACKOFF, FOREVER, doublings + 1))
            });
    }

    /// Call this after a write of the owner `token` was rejected. Returns true if only a
    /// cancellation or a wake-up has come between. Then this journal is the `stored` one, and the
    /// write can be repeated.
    pub(crate) fn adopt_flags(&mut self, token: Token, stored: Option<&Entry>) -> bool {
        let Ok(Some(mut stored)) = Self::held_by(token, stored) else {
            return false;
        };
        let has_new_flag = (stored.is_cancelled() && !self.is_cancelled())
            || (stored.is_woken() && !self.is_woken());
        if !has_new_flag || stored.content.steps != self.content.steps {
            return false;
        }
        stored.content.label = mem::take(&mut self.content.label);
        *self = stored;
        true
    }

    /// A stored result shows that the workflow makes progress.
    fn count_result(&mut self) {
        if let Some(workflow) = &mut self.content.workflow {
            workflow.lost_attempts = 0;
            workflow.failures = 0;
            workflow.backoff_ms = 0;
            workflow.is_woken = false;
            workflow.early_checks = 0;
        }
    }

    /// Replaces the step at `position` and all later ones.
    pub(crate) fn set_last_step(&mut self, position: usize, mut step: Option<Step>) {
        if let Some(ended) = step.as_mut().filter(|step| step.has_ended()) {
            // Only a call in doubt needs these values.
            ended.key_lifetime_ms = 0;
            ended.margin_ms = 0;
            self.count_result();
        }
        self.content.steps.truncate(position);
        self.content.steps.extend(step.map(Into::into));
    }

    /// Ends the ownership, and sets the due time. `failure` is `None` if the workflow did not run,
    /// or was stopped by a shutdown.
    pub(crate) fn end_attempt(
        &mut self,
        failure: Option<FailureReport<'_>>,
        max_backoff: Duration,
    ) {
        self.content.owner = None;
        // If the reply to a write was lost, the store has a result that the attempt does not know.
        let is_in_doubt = self.step_in_doubt().is_some();
        // The next try must begin while the provider still remembers the key.
        let max_backoff = self.step_in_doubt().map_or(max_backoff, |step| {
            let time_left = clock::from_millis(step.retry_deadline() - self.read_at);
            max_backoff.min(MIN_BACKOFF.max(time_left / 2))
        });
        // The retries of a client count as failures too. Without this limit, they would double the
        // backoff to minutes within a few seconds.
        let longest_backoff = MIN_BACKOFF + self.time_without_progress();
        let Some(workflow) = &mut self.content.workflow else {
            return;
        };
        // With a backoff, retries that run nothing could postpone the worker for ever.
        workflow.backoff_ms = 0;
        workflow.parked = None;
        if let Some(failure) = failure {
            workflow.last_error = Some(shorten(failure.message, MAX_ERROR_CHARS));
            workflow.lost_attempts = 0;
            workflow.failures = workflow.failures.saturating_add(1);
            let backoff = clock::backoff(MIN_BACKOFF, max_backoff, workflow.failures);
            workflow.backoff_ms = clock::to_millis(backoff.min(longest_backoff));
            workflow.parked = match failure.park_reason {
                Some(ParkReason::NeedsDecision) if !is_in_doubt => None,
                reason => reason,
            };
        }
        if mem::take(&mut workflow.is_woken) {
            workflow.backoff_ms = 0;
        }
        self.park_if_undecided();
    }

    /// The time since the last step that has ended, or since the opening. This is an absolute
    /// difference, so that a clock that was set back does not keep the backoff at its minimum.
    fn time_without_progress(&self) -> Duration {
        let ended = self.content.steps.iter().rfind(|step| step.has_ended());
        let since = ended.map_or(self.opened_at, |step| step.last_try);
        Duration::from_millis(since.map_or(0, |since| self.read_at.abs_diff(since)))
    }

    /// If the clock was set back behind the first try of a step in doubt, makes sure that its key
    /// stays expired when the clock catches up. The margin begins again with the next write.
    fn expire_future_try(&mut self) {
        let now = Some(self.read_at);
        if let Some(step) = self.content.steps.last_mut()
            && step.is_in_doubt()
            && step.first_try > now
            && step.key_lifetime_ms != Step::SAFE_TO_REPEAT
        {
            let step = step.make_mut();
            step.key_lifetime_ms = 0;
            step.first_try = None;
            step.last_try = None;
        }
    }

    fn park_if_undecided(&mut self) {
        self.expire_future_try();
        if self.needs_decision()
            && let Some(workflow) = &mut self.content.workflow
        {
            workflow.parked = Some(ParkReason::NeedsDecision);
        }
    }
}

/// Waits.
impl Journal {
    pub(crate) fn is_woken(&self) -> bool {
        let workflow = self.content.workflow.as_ref();
        workflow.is_some_and(|workflow| workflow.is_woken)
    }

    /// Ends the ownership after a check has said "not yet". The next check is due at `late_at` at
    /// the latest.
    pub(crate) fn keep_waiting(&mut self, late_at: Option<UnixMillis>, worker_interval: Duration) {
        let now = self.read_at;
        let min_interval = MIN_CHECK_INTERVAL.min(worker_interval);
        let mut interval = self.check_interval().max(min_interval);
        let mut early_checks = self.early_checks();
        if early_checks > 0 && !self.is_woken() {
            let doublings = EARLY_CHECKS.saturating_sub(early_checks);
            interval = interval.min(min_interval * 2_u32.pow(doublings));
            early_checks -= 1;
        }
        let latest = if self.is_woken() { Some(now) } else { late_at };
        let backoff_ms =
            clock::to_millis(interval).min(latest.map_or(i64::MAX, |latest| (latest - now).max(0)));
        let age = self.age();
        self.make_due();
        if let Some(workflow) = &mut self.content.workflow {
            workflow.backoff_ms = backoff_ms;
            workflow.early_checks = early_checks;
            workflow.last_error = None;
            workflow.idle_ms = clock::to_millis(age).saturating_add(backoff_ms);
            workflow.idle_until = Some(IdleUntil::EndOfWait);
        }
    }

    /// True if the last step is a wait whose next check is not due, and no attempt may be checking.
    pub(crate) fn waits_for_next_check(&self) -> bool {
        self.waiting_step().is_some()
            && self.content.owner.is_none()
            && self.due_at().is_some_and(|due| due > self.read_at)
    }

    /// Makes the wait in the last step check again, now and a few more times. Returns false if it
    /// will do that anyway, if there is no such wait, or if it waits for an operator.
    pub(crate) fn wake(&mut self) -> bool {
        // Even after its lease has ended, the owner may store an old "not yet".
        let has_owner = self.content.owner.is_some();
        let will_check = self.is_woken() || (self.is_due() && !has_owner);
        if self.waiting_step().is_none() || (will_check && self.early_checks() == EARLY_CHECKS) {
            return false;
        }
        match &mut self.content.workflow {
            Some(workflow) if !workflow.waits_for_operator() => {
                workflow.is_woken = has_owner;
                workflow.early_checks = EARLY_CHECKS;
            }
            _ => return false,
        }
        self.end_backoff();
        true
    }

    fn early_checks(&self) -> u32 {
        let workflow = self.content.workflow.as_ref();
        workflow.map_or(0, |workflow| workflow.early_checks)
    }

    /// Half of the time that the last step has waited, up to a limit. Jitter takes up to a tenth of
    /// it, so that workflows that were started together drift apart.
    fn check_interval(&self) -> Duration {
        let began_at = self.waiting_step().and_then(|step| step.first_try);
        let waited = clock::from_millis(began_at.map_or(0, |began_at| self.read_at - began_at));
        let interval = (waited / 2).min(MAX_CHECK_INTERVAL);
        interval * 4 / 5 + clock::jittered(interval / 5)
    }
}

/// Operators. `pause`, `resume` and `cancel` return false if there is nothing to write.
impl Journal {
    /// True if no attempt is running and no call can still reach its provider.
    pub(crate) fn is_quiet(&self) -> bool {
        let is_recent = |step: &Step| {
            step.last_try
                .is_none_or(|last| self.read_at - last < step.margin_ms)
        };
        self.lease_left().is_none() && !self.step_in_doubt().is_some_and(is_recent)
    }

    /// A paused journal is written again, so that its new version protects this pause from the
    /// resume of an operator who has seen only the earlier one.
    pub(crate) fn pause(&mut self) -> bool {
        self.content.owner = None;
        let Some(workflow) = &mut self.content.workflow else {
            return false;
        };
        workflow.is_paused = true;
        true
    }

    pub(crate) fn resume(&mut self) -> bool {
        if self.lease_left().is_some() {
            return false;
        }
        let needs_decision = self.needs_decision();
        self.make_due();
        let Some(workflow) = &mut self.content.workflow else {
            return false;
        };
        workflow.is_paused = false;
        workflow.parked = needs_decision.then_some(ParkReason::NeedsDecision);
        true
    }

    /// A running attempt keeps the journal, so that it can still store the result of its call. It
    /// finds the cancellation with its next write. A backoff ends, unless it follows crashes.
    pub(crate) fn cancel(&mut self) -> bool {
        // A check that is running has not seen the cancellation, so another one must follow.
        if !self.wake() {
            self.end_backoff();
        }
        let Some(workflow) = &mut self.content.workflow else {
            return false;
        };
        !mem::replace(&mut workflow.is_cancelled, true)
    }

    /// Sets the result of the last step. Returns false if there is none, or if it was skipped.
    pub(crate) fn decide_result(&mut self, json: String) -> bool {
        let last = self.content.steps.last_mut();
        let Some(step) = last.filter(|step| step.state != StepState::Skipped) else {
            return false;
        };
        step.make_mut().state = StepState::Result(json);
        self.make_due();
        self.clear_error();
        true
    }

    /// Removes the step in doubt. Returns false if there is none.
    pub(crate) fn decide_no_effect(&mut self) -> bool {
        if self
            .content
            .steps
            .pop_if(|step| step.is_in_doubt())
            .is_none()
        {
            return false;
        }
        self.randomize_salt();
        self.make_due();
        self.clear_error();
        true
    }

    /// After a decision, the last error describes a step that no longer exists in this form.
    fn clear_error(&mut self) {
        if let Some(workflow) = &mut self.content.workflow {
            workflow.last_error = None;
        }
    }

    /// Makes the provider keys of new steps differ from all earlier ones.
    pub(crate) fn randomize_salt(&mut self) {
        self.content.salt = Some(u128::from_be_bytes(random::bytes()));
    }

    /// Ends the backoff and the parking, but not a pause.
    fn make_due(&mut self) {
        self.content.owner = None;
        self.count_result();
        if let Some(workflow) = &mut self.content.workflow {
            workflow.parked = None;
        }
    }
}
