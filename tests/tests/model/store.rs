//! The store: what each command does to the entry, in one atomic step, and what takes an entry
//! away.

use super::{
    cast::Id,
    request::{Answer, Cause, Guard, Mark, Phase},
    rules::{Complete, Mistake, Rule},
    state::{Breach, LEASE, Protocol, Slot, State},
};

/// The answer to a claim.
#[derive(Clone, Copy)]
pub(super) enum Claimed {
    /// The request has the claim.
    Yes,
    /// Another request has the claim.
    Busy,
    /// The store has the record of this or of the same request.
    Done(Id),
    /// The store has a claim or a record of a request with another body.
    Mismatch,
    /// The store has a claim whose lease has expired.
    Unknown,
}

impl Protocol {
    pub(super) fn on_claim(&self, state: &mut State, i: Id) -> Claimed {
        let other_body =
            |by| !self.cast.same_request(i, by) && !self.rules.make(Mistake::ClaimIgnoresBody);
        match state.slot {
            Slot::Vacant => {
                take(state, i);
                Claimed::Yes
            }
            Slot::Claim { by, .. } if by == i && self.rules.keep(Rule::OneToken) => Claimed::Yes,
            Slot::Claim { by, .. } | Slot::Record { by } if other_body(by) => Claimed::Mismatch,
            Slot::Claim { left: 0, .. } => Claimed::Unknown,
            Slot::Claim { .. } => Claimed::Busy,
            Slot::Record { by } => Claimed::Done(by),
        }
    }

    /// Returns true if the request has the claim afterwards.
    pub(super) fn on_renew(&self, state: &mut State, i: Id) -> bool {
        match state.slot {
            Slot::Claim { by, .. } if by == i || self.rules.make(Mistake::RenewTakesAny) => {
                write(state, Slot::Claim { by: i, left: LEASE });
                true
            }
            Slot::Vacant if self.rules.keep(Rule::RenewRestores) => {
                take(state, i);
                if state[i].phase == Phase::Running {
                    state[i].guard = Guard::Claimed;
                }
                true
            }
            Slot::Vacant => {
                state[i].marks.set(Mark::RenewedInVain, true);
                false
            }
            Slot::Claim { .. } | Slot::Record { .. } => false,
        }
    }

    /// Returns the request whose record is the answer, if the store has one.
    pub(super) fn on_complete(&self, state: &mut State, i: Id) -> Option<Id> {
        state[i].marks.set(Mark::Reported, true);
        let first_wins = self.rules.keep(Rule::FirstSuccess);
        let stores = match state.slot {
            Slot::Record { by } if by == i || !self.rules.make(Mistake::CompleteOverRecord) => {
                return Some(by).filter(|&by| self.cast.same_request(i, by));
            }
            Slot::Record { .. } => true,
            Slot::Vacant => first_wins || self.rules.complete != Complete::Strict,
            Slot::Claim { by, .. } if by == i => true,
            Slot::Claim { by, .. } => {
                let duplicate =
                    self.rules.complete == Complete::OverDuplicate && self.cast.same_request(i, by);
                first_wins || duplicate
            }
        };
        if !stores {
            state[i].marks.set(Mark::Told, true);
            return None;
        }
        if let Some(displaced) = state.slot.claimant().filter(|&by| by != i) {
            state[displaced].gone = match state[i].guard {
                Guard::Unguarded => Cause::FailOpen,
                Guard::None | Guard::Claimed => state[i].gone,
            };
            state.note(Breach::Converted, true);
        }
        state.note(Breach::Resurrected, state[i].gone == Cause::Retention);
        write(state, Slot::Record { by: i });
        let request = &mut state[i];
        request.gone = Cause::None;
        request.guard = Guard::Claimed;
        request.marks.set(Mark::Told, false);
        Some(i)
    }

    pub(super) fn on_release(&self, state: &mut State, i: Id) {
        let frees_any = self.rules.make(Mistake::ReleaseFreesAny);
        if state.slot.claimant().is_some_and(|by| by == i || frees_any) {
            write(state, Slot::Vacant);
        }
    }
}

fn write(state: &mut State, slot: Slot) {
    if state.slot == slot {
        return;
    }
    // The older entry matters only if a failover can bring it back. Without it there are fewer
    // states.
    state.older = if state.faults.failover > 0 {
        state.slot
    } else {
        Slot::Vacant
    };
    if state.slot.owner() != slot.owner() {
        state.orphan_ticks = 0;
    }
    state.slot = slot;
}

fn take(state: &mut State, i: Id) {
    write(state, Slot::Claim { by: i, left: LEASE });
    if state[i].alive() {
        state[i].gone = Cause::None;
    }
}

impl Protocol {
    /// A process crashes with all its requests.
    pub(super) fn crash(&self, state: &mut State, replica: u8) {
        state.faults.crash -= 1;
        for i in self.cast.everyone() {
            if self.cast[i].replica != replica {
                continue;
            }
            let request = &mut state[i];
            request.marks.set(Mark::Remembered, false);
            if request.alive() {
                request.phase = Phase::Dead;
                request.forget_tries();
            }
        }
        if self.rules.in_memory {
            empty(state, Cause::Crash);
        }
    }

    /// The lease of the running request expires.
    pub(super) fn pause(&self, state: &mut State) {
        state.faults.pause -= 1;
        if let Some(by) = state.slot.claimant() {
            self.lapse(state, by, Cause::Pause);
        }
    }

    /// One tick passes for a claim that nobody renews.
    pub(super) fn tick(&self, state: &mut State) {
        let Slot::Claim { by, left } = state.slot else {
            return;
        };
        state.orphan_ticks += 1;
        if left > 1 {
            state.slot = Slot::Claim { by, left: left - 1 };
        } else if state[by].phase == Phase::Dead {
            self.lapse(state, by, Cause::Crash);
        } else {
            self.lapse(state, by, Cause::Undelivered);
        }
    }

    /// The retention of an entry is over. Its request no longer sends its record. If the entry was
    /// a claim, its request may still end.
    pub(super) fn expire(&self, state: &mut State) {
        state.faults.retention -= 1;
        if let Slot::Record { by } = state.slot
            && matches!(state[by].phase, Phase::Completing | Phase::CompleteFailed)
            && !self.rules.make(Mistake::ReportOutlivesRetention)
        {
            state.finish(by, Answer::Own);
        }
        empty(state, Cause::Retention);
    }

    fn lapse(&self, state: &mut State, by: Id, why: Cause) {
        if self.rules.keep(Rule::UnknownOutcome) {
            state.slot = Slot::Claim { by, left: 0 };
        } else {
            empty(state, why);
        }
        if state.older == state.slot {
            state.older = Slot::Vacant;
        }
    }
}

/// The store restarts empty.
pub(super) fn lose_all(state: &mut State) {
    state.faults.loss -= 1;
    empty(state, Cause::Loss);
    state.older = Slot::Vacant;
    state.forget_reports();
}

/// A replica of the store that lacks the last write becomes the new store.
pub(super) fn fail_over(state: &mut State) {
    state.faults.failover -= 1;
    empty(state, Cause::Loss);
    state.slot = std::mem::take(&mut state.older);
    state.forget_reports();
}

/// Removes the entry. `why` is the cause.
fn empty(state: &mut State, why: Cause) {
    if let Some(by) = state.slot.owner() {
        let owner = &mut state[by];
        if owner.gone == Cause::None {
            owner.gone = why;
        }
        if why == Cause::Retention {
            owner.marks.set(Mark::Remembered, false);
        }
    }
    state.orphan_ticks = 0;
    state.slot = Slot::Vacant;
}
