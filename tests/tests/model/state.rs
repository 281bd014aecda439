//! A state of the model: the entry in the store, the progress of each request, and the promises
//! that were broken.

use std::ops::{Index, IndexMut};

use super::cast::{Cast, Id, MOST};
use super::faults::Faults;
use super::flags::{Flag, Flags};
use super::request::{Answer, Command, Mark, Phase, Request};
use super::rules::Rules;

/// A lease, in ticks.
pub(crate) const LEASE: u8 = 2;

/// What the store has under the key.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) enum Slot {
    /// Nothing.
    #[default]
    Vacant,
    /// A claim.
    Claim {
        /// The request that has written the claim.
        by: Id,
        /// The ticks that are left of its lease. Zero only if the store keeps claims longer than
        /// their leases.
        left: u8,
    },
    /// The record of a request that has succeeded.
    Record {
        /// The request whose response is stored.
        by: Id,
    },
}

impl Slot {
    /// The request whose claim or record is stored.
    pub(crate) const fn owner(self) -> Option<Id> {
        match self {
            Self::Vacant => None,
            Self::Claim { by, .. } | Self::Record { by } => Some(by),
        }
    }

    /// The request whose claim is stored.
    pub(crate) const fn claimant(self) -> Option<Id> {
        match self {
            Self::Claim { by, .. } => Some(by),
            Self::Vacant | Self::Record { .. } => None,
        }
    }
}

/// A broken promise. The step that breaks it adds it to the state.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Breach {
    /// A request began to run while the store had a claim or a record of a request with another
    /// body.
    RanOverOtherBody,
    /// A request has changed the entry of another request. Not for a claim that is replaced by a
    /// record: see `Converted`.
    TouchedAnothers,
    /// A request has replaced the claim of another request by its own record.
    Converted,
    /// A second request began to run, and none of the known causes explains it.
    Unexplained,
    /// A duplicate began to run although the store had received the record of an earlier success.
    RanAfterTold,
    /// A duplicate began to run although the first run had renewed its claim after the store had
    /// lost it.
    RanAfterRenewal,
    /// A request ran without a claim although it had seen the claim of another request.
    RanAfterBusy,
    /// A request ran without a claim although a duplicate was running, or had succeeded, in the
    /// same process.
    RanTwiceInReplica,
    /// A duplicate began to run because the record of the first success was never sent to the
    /// store.
    RanAfterUnreported,
    /// A client got the failure of its own run, although the store had the record of a duplicate
    /// that has succeeded.
    FailedBesideSuccess,
    /// A record was stored again after its retention was over.
    Resurrected,
}

impl Flag for Breach {
    fn bit(self) -> u16 {
        1 << (self as u16)
    }
}

/// Everything that can differ between two moments: the store, the requests and the faults that are
/// left.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct State {
    /// What the store has under the key.
    pub(crate) slot: Slot,
    /// The entry before the last write. A replica of the store that has not received this write
    /// still has it.
    pub(crate) older: Slot,
    requests: [Request; MOST],
    /// The faults that may still happen.
    pub(crate) faults: Faults,
    /// The promises that were broken before this state was reached.
    pub(crate) breaches: Flags<Breach>,
    /// How many ticks the claim has stayed after the end of its request.
    pub(crate) orphan_ticks: u8,
}

impl State {
    /// The first state: the store is empty, and no request was sent.
    pub(crate) fn start(faults: Faults) -> Self {
        Self {
            faults,
            ..Self::default()
        }
    }

    /// Adds `breach` if `happened` is true.
    pub(crate) fn note(&mut self, breach: Breach, happened: bool) {
        self.breaches.note(breach, happened);
    }

    /// Ends the request. If its client already has an answer, that answer stays.
    pub(crate) fn finish(&mut self, i: Id, answer: Answer) {
        let request = &mut self[i];
        if request.answer == Answer::None {
            request.answer = answer;
        }
        request.phase = Phase::Finished;
        if !request.has(Mark::Effect) {
            request.marks.set(Mark::Remembered, false);
        }
        request.forget_tries();
    }

    /// The replica that becomes the new store has not received these commands.
    pub(crate) fn forget_reports(&mut self) {
        for request in &mut self.requests {
            request.marks.set(Mark::Told, false);
        }
    }
}

impl Index<Id> for State {
    type Output = Request;

    #[expect(
        clippy::indexing_slicing,
        reason = "every id is below `MOST`, the length"
    )]
    fn index(&self, id: Id) -> &Request {
        &self.requests[id.place()]
    }
}

impl IndexMut<Id> for State {
    #[expect(
        clippy::indexing_slicing,
        reason = "every id is below `MOST`, the length"
    )]
    fn index_mut(&mut self, id: Id) -> &mut Request {
        &mut self.requests[id.place()]
    }
}

/// The design, the faults and the requests of one test.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Protocol {
    /// The rules that the engine keeps.
    pub(crate) rules: Rules,
    /// The faults that can happen.
    pub(crate) faults: Faults,
    /// The requests.
    pub(crate) cast: Cast,
}

impl Protocol {
    /// A run of the same process because of which this request may not run without a claim.
    pub(super) fn busy_in_replica(&self, state: &State, i: Id) -> Option<Id> {
        self.cast.others(i).find(|&j| {
            let other = &state[j];
            self.cast.same_replica(i, j)
                && other.has(Mark::Remembered)
                && (other.has(Mark::Effect)
                    || matches!(other.phase, Phase::Running | Phase::Releasing))
        })
    }
}

/// The command that a request in this phase has sent and not heard of yet.
pub(super) const fn pending(phase: Phase) -> Option<Command> {
    match phase {
        Phase::Claiming => Some(Command::Claim),
        Phase::Completing => Some(Command::Complete),
        Phase::Releasing => Some(Command::Release),
        _ => None,
    }
}
