//! What the store shows of waits and wake-ups, and the promises about them.

use idempotent_runtime::store::{Token, unstable::JournalEntry};
use tokio::time::Instant;

/// The waits of one journal.
#[derive(Clone, Copy)]
pub(crate) struct Waits {
    has_had_step: bool,
    pub(crate) first_step_at: Instant,
    /// `skip_after` counts from this time or a later one.
    pub(crate) counts_from_earliest: Instant,
    /// Later than the earliest time if a "not yet" may or may not have been stored.
    pub(crate) counts_from_latest: Instant,
    current: Option<CurrentWait>,
}

#[derive(Clone, Copy, Default)]
struct CurrentWait {
    has_said_not_yet: bool,
    was_idle: bool,
}

impl Waits {
    pub(crate) fn new() -> Self {
        let now = Instant::now();
        Self {
            has_had_step: false,
            first_step_at: now,
            counts_from_earliest: now,
            counts_from_latest: now,
            current: None,
        }
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.current.is_some()
    }

    pub(crate) fn say_not_yet(&mut self) {
        if let Some(wait) = &mut self.current {
            wait.has_said_not_yet = true;
        }
    }

    /// Call this after each write.
    pub(crate) fn watch(&mut self, journal: &JournalEntry) {
        if !self.has_had_step {
            *self = Self::new();
            self.has_had_step = !contains(journal, r#""steps":[]"#);
        }
        if contains(journal, r#""state":"waiting"}]"#) {
            self.current.get_or_insert_default().was_idle |= is_idle(journal);
        } else if let Some(ended) = self.current.take() {
            if ended.was_idle {
                self.counts_from_earliest = Instant::now();
            }
            if ended.has_said_not_yet {
                self.counts_from_latest = Instant::now();
            }
        }
    }
}

/// A check must begin after each call of `wake` that returns `Ok`.
#[derive(Default)]
pub(crate) struct WakeUps {
    /// How many checks have begun.
    pub(crate) checks: usize,
    needs_check: bool,
    version: Option<Token>,
    /// The due time that this version had at first. A renewal keeps the version, so `wake` may
    /// overlook it, as a takeover may.
    pub(crate) due_at: Option<i64>,
}

impl WakeUps {
    pub(crate) fn begin_check(&mut self) {
        self.checks += 1;
        self.needs_check = false;
    }

    /// Call this after `wake` has returned `Ok`, with the number of checks before that call.
    pub(crate) fn confirm(&mut self, checks_before: usize) {
        self.needs_check |= self.checks == checks_before;
    }

    pub(crate) fn watch(&mut self, journal: &JournalEntry) -> Result<(), &'static str> {
        if self.version.replace(journal.version) != Some(journal.version) {
            self.due_at = due_at(journal);
        }
        if self.needs_check && is_idle(journal) {
            return Err("a wake-up is lost: the next check waits for its interval");
        }
        Ok(())
    }
}

/// Checks a write of `wake`, and describes it.
pub(crate) fn check_wake(
    before: &JournalEntry,
    due_before: Option<i64>,
    after: &JournalEntry,
) -> Result<&'static str, &'static str> {
    let Some(due) = due_before else {
        return Err("a wake-up changes a journal that is paused or parked");
    };
    if !has_owner(before) {
        Ok("ends the interval")
    } else if due_at(after) < Some(due) {
        Err("a wake-up shortens a lease or the backoff after crashes")
    } else if due_at(before) <= Some(before.read_at) {
        Ok("marks a journal whose lease has ended")
    } else if contains(after, r#""lease_ms":0}"#) {
        Ok("comes during the backoff after crashes")
    } else {
        Ok("marks a journal that has an owner")
    }
}

/// True between two checks, but not during the backoff after a failure.
fn is_idle(journal: &JournalEntry) -> bool {
    let has_failed = contains(journal, r#""failures":"#);
    due_at(journal) > Some(journal.read_at + 1) && !has_owner(journal) && !has_failed
}

fn has_owner(journal: &JournalEntry) -> bool {
    contains(journal, r#""owner":"#)
}

pub(crate) fn contains(journal: &JournalEntry, json: &str) -> bool {
    str::from_utf8(&journal.content).unwrap().contains(json)
}

fn due_at(journal: &JournalEntry) -> Option<i64> {
    let due_in = journal.schedule.as_ref()?.due_in?;
    Some(journal.written_at + i64::try_from(due_in.as_millis()).unwrap())
}
