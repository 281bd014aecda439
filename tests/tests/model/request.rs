//! One request: how far it is, what its client was told, and what is known of it.

use super::cast::Id;
use super::flags::{Flag, Flags};

/// The commands that a request sends to the store.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Command {
    /// Claims the key.
    Claim,
    /// Renews the claim.
    Renew,
    /// Stores the record.
    Complete,
    /// Removes the claim.
    Release,
}

/// The progress of a request.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) enum Phase {
    /// Not sent yet.
    #[default]
    Idle,
    /// It has sent its claim, and has no answer yet.
    Claiming,
    /// It got an error for its claim. The store may have written the claim all the same.
    ClaimFailed,
    /// It waits, because another request has the claim.
    Waiting,
    /// Its handler runs.
    Running,
    /// Its handler has succeeded, and its record was sent.
    Completing,
    /// The store has not accepted the record. The client has its response.
    CompleteFailed,
    /// Its handler has failed, and the release of its claim was sent.
    Releasing,
    /// The store has not accepted the release. The client has its response.
    ReleaseFailed,
    /// It has ended.
    Finished,
    /// Its process has crashed, so its client gets no answer.
    Dead,
}

/// The answer that a client has got.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) enum Answer {
    /// No answer yet.
    #[default]
    None,
    /// The response of its own successful run.
    Own,
    /// The recorded response of this request.
    Replay(Id),
    /// The error response of its own handler.
    Failed,
    /// 409, because another request with the key is running.
    Busy,
    /// 409, because nobody knows how an earlier request has ended.
    Unknown,
    /// 422, because another request has used the key.
    Mismatch,
    /// 503, because the store does not answer.
    Unavailable,
}

/// Why a second run could begin. Only the questions in `properties` read this.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) enum Cause {
    /// No known cause.
    #[default]
    None,
    /// The process of the first run has crashed.
    Crash,
    /// The lease of the first run expired while it was running.
    Pause,
    /// The first request stopped sending its record, and its claim expired.
    Undelivered,
    /// The store lost data.
    Loss,
    /// The retention was over.
    Retention,
    /// One of the two requests ran without a claim.
    FailOpen,
}

/// Whether a run is protected by a claim.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) enum Guard {
    /// It does not run.
    #[default]
    None,
    /// It has a claim, or already a record.
    Claimed,
    /// It runs without a claim, because the store did not answer.
    Unguarded,
}

/// Facts about a request. Only the questions in `properties` read `Reported` and those after it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Mark {
    /// Its failed claim was sent a second time. There is no third time.
    Retried,
    /// It has seen the claim of another request.
    SawBusy,
    /// The answer to a renewal said that its claim is lost.
    Lapsed,
    /// Its replica has not restarted since it began to run.
    Remembered,
    /// The handler has succeeded, so its effect exists.
    Effect,
    /// The store has received its record.
    Reported,
    /// The store has received its record, and has not stored it.
    Told,
    /// The store has received its renewal, but had no claim and has not written one.
    RenewedInVain,
}

impl Flag for Mark {
    fn bit(self) -> u16 {
        1 << (self as u16)
    }
}

/// One request.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Request {
    /// Its progress.
    pub(crate) phase: Phase,
    /// The answer that its client has got.
    pub(crate) answer: Answer,
    /// Whether its run is protected by a claim.
    pub(crate) guard: Guard,
    /// Facts about it.
    pub(crate) marks: Flags<Mark>,
    /// A command whose sender no longer waits, but which may still reach the store.
    pub(crate) late: Option<Command>,
    /// What has removed its claim or its record from the store. Only for the questions in
    /// `properties`.
    pub(crate) gone: Cause,
    /// Why it could run although another request had run or was running. Only for the questions in
    /// `properties`.
    pub(crate) why: Cause,
}

impl Request {
    /// True if this fact is known.
    pub(crate) fn has(&self, mark: Mark) -> bool {
        self.marks.has(mark)
    }

    /// True if it has begun and not ended. Then it must renew or release its claim.
    pub(crate) const fn alive(&self) -> bool {
        !matches!(self.phase, Phase::Idle | Phase::Finished | Phase::Dead)
    }

    /// True if its client got an answer, and its handler did not run.
    pub(crate) fn over_without_run(&self) -> bool {
        self.phase == Phase::Finished && self.guard == Guard::None
    }

    /// Forgets what matters only before the end. So requests that end in the same way have the same
    /// state.
    pub(crate) fn forget_tries(&mut self) {
        for mark in [Mark::Retried, Mark::SawBusy, Mark::Lapsed] {
            self.marks.set(mark, false);
        }
    }
}
