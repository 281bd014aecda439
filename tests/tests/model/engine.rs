//! The engine: what a request does next, and which answer its client gets. Each step also records
//! the promises that it breaks.

use super::{
    cast::Id,
    request::{Answer, Cause, Command, Guard, Mark, Phase},
    rules::{Mistake, Outage, Rule},
    state::{Breach, Protocol, Slot, State},
    store::Claimed,
};

impl Protocol {
    /// The store carries out `command`. The answer arrives if `heard` is true.
    pub(super) fn carry_out(&self, state: &mut State, i: Id, command: Command, heard: bool) {
        let before = state.slot;
        match command {
            Command::Claim => {
                let claimed = self.on_claim(state, i);
                if heard {
                    self.claimed(state, i, claimed);
                }
            }
            Command::Renew => {
                let held = self.on_renew(state, i);
                if heard {
                    state[i].marks.set(Mark::Lapsed, !held);
                }
            }
            Command::Complete => {
                let record = self.on_complete(state, i);
                if heard {
                    self.completed(state, i, record);
                }
            }
            Command::Release => {
                self.on_release(state, i);
                if heard {
                    self.released(state, i);
                }
            }
        }
        note_touch(state, i, command, before);
    }

    fn claimed(&self, state: &mut State, i: Id, claimed: Claimed) {
        match claimed {
            Claimed::Yes => self.begin(state, i, Guard::Claimed),
            Claimed::Busy => wait(state, i),
            Claimed::Done(by) => state.finish(i, Answer::Replay(by)),
            Claimed::Mismatch => state.finish(i, Answer::Mismatch),
            Claimed::Unknown => state.finish(i, Answer::Unknown),
        }
    }

    fn completed(&self, state: &mut State, i: Id, record: Option<Id>) {
        let anothers = record.filter(|&by| by != i && self.rules.keep(Rule::AnswerFromRecord));
        state.finish(i, anothers.map_or(Answer::Own, Answer::Replay));
    }

    fn released(&self, state: &mut State, i: Id) {
        let answer = match state.slot {
            Slot::Record { by } if self.cast.same_request(i, by) => {
                if self.rules.keep(Rule::AnswerFromRecord) {
                    Answer::Replay(by)
                } else {
                    let unanswered = state[i].answer == Answer::None;
                    state.note(Breach::FailedBesideSuccess, unanswered);
                    Answer::Failed
                }
            }
            Slot::Vacant | Slot::Claim { .. } | Slot::Record { .. } => Answer::Failed,
        };
        state.finish(i, answer);
    }

    pub(super) fn begin(&self, state: &mut State, i: Id, guard: Guard) {
        self.note_run(state, i, guard);
        let request = &mut state[i];
        request.phase = Phase::Running;
        request.guard = guard;
        request.marks.set(Mark::Retried, false);
        request.marks.set(Mark::SawBusy, false);
        request.marks.set(Mark::Remembered, true);
    }

    /// The handler of `i` has ended.
    pub(super) fn after_run(&self, state: &mut State, i: Id, success: bool) {
        let completes = success || self.rules.make(Mistake::CompleteAfterFailure);
        let request = &mut state[i];
        request.marks.set(Mark::Effect, success);
        request.phase = if completes {
            Phase::Completing
        } else {
            Phase::Releasing
        };
        if request.guard == Guard::Unguarded && !self.rules.keep(Rule::UnguardedReports) {
            state.finish(i, if success { Answer::Own } else { Answer::Failed });
        }
    }

    /// The client gets an answer, and the handler does not run.
    pub(super) fn reject(&self, state: &mut State, i: Id, answer: Answer) {
        state.finish(i, answer);
        if self.rules.keep(Rule::RejectionReleases) && state[i].late.is_none() {
            // Sent after the claim on the same connection. Nobody waits for the answer.
            self.on_release(state, i);
        }
    }

    /// The store does not answer the claim.
    pub(super) fn give_up_claim(&self, state: &mut State, i: Id) {
        if self.rules.outage == Outage::Closed {
            return self.reject(state, i, Answer::Unavailable);
        }
        if state[i].has(Mark::SawBusy) && self.rules.keep(Rule::SeenStaysGuarded) {
            return self.reject(state, i, Answer::Busy);
        }
        let known = self
            .busy_in_replica(state, i)
            .filter(|_| self.rules.keep(Rule::OncePerProcess));
        match known {
            None => self.begin(state, i, Guard::Unguarded),
            Some(j) if !self.cast.same_request(i, j) => self.reject(state, i, Answer::Mismatch),
            Some(j) => match state[j].answer {
                Answer::Own => self.reject(state, i, Answer::Replay(j)),
                Answer::Replay(by) => self.reject(state, i, Answer::Replay(by)),
                // The client has no answer yet, because the answer depends on the last write.
                _ => wait(state, i),
            },
        }
    }
}

fn wait(state: &mut State, i: Id) {
    let request = &mut state[i];
    request.phase = Phase::Waiting;
    request.marks.set(Mark::SawBusy, true);
    request.marks.set(Mark::Retried, false);
}

/// Request `i` got an error for its command. If its run has ended, its client gets the response at
/// once.
pub(super) fn failed(state: &mut State, i: Id) {
    let request = &mut state[i];
    let (phase, answer) = match request.phase {
        Phase::Claiming => (Phase::ClaimFailed, Answer::None),
        Phase::Completing => (Phase::CompleteFailed, Answer::Own),
        Phase::Releasing => (Phase::ReleaseFailed, Answer::Failed),
        _ => return,
    };
    request.phase = phase;
    if request.answer == Answer::None {
        request.answer = answer;
    }
}

impl Protocol {
    /// Request `i` begins to run. Records the promises that this breaks, and why the run could
    /// begin.
    pub(super) fn note_run(&self, state: &mut State, i: Id, guard: Guard) {
        for j in self.cast.others(i) {
            let other = state[j];
            let running = other.phase == Phase::Running;
            if !running && !other.has(Mark::Effect) {
                continue;
            }
            let unguarded = guard == Guard::Unguarded;
            let why = if unguarded || other.guard == Guard::Unguarded {
                Cause::FailOpen
            } else {
                other.gone
            };
            state.note(Breach::Unexplained, why == Cause::None);
            if !self.cast.same_request(i, j) {
                continue;
            }
            state[i].why = why;
            let expired = why == Cause::Retention;
            let knew = self.cast.same_replica(i, j) && other.has(Mark::Remembered);
            let unreported = other.phase == Phase::Finished && !other.has(Mark::Reported);
            let renewed = running && other.has(Mark::RenewedInVain);
            state.note(Breach::RanAfterTold, other.has(Mark::Told) && !expired);
            state.note(Breach::RanAfterUnreported, !unguarded && unreported);
            state.note(Breach::RanAfterRenewal, !unguarded && renewed);
            state.note(Breach::RanTwiceInReplica, unguarded && knew && !expired);
        }
        let saw_busy = state[i].has(Mark::SawBusy);
        state.note(Breach::RanAfterBusy, guard == Guard::Unguarded && saw_busy);
        let over_other = (state.slot.owner()).is_some_and(|by| !self.cast.same_request(i, by));
        state.note(Breach::RanOverOtherBody, over_other);
    }
}

/// The store had the entry `before`, and has carried out `command` of request `i`. Records whether
/// this has changed the entry of another request.
pub(super) fn note_touch(state: &mut State, i: Id, command: Command, before: Slot) {
    let anothers = before.owner().is_some_and(|by| by != i);
    let conversion = command == Command::Complete && before.claimant().is_some();
    let touched = anothers && state.slot != before && !conversion;
    state.note(Breach::TouchedAnothers, touched);
}
