//! The rules that the engine keeps, and the mistakes that an implementation could make. Tests turn
//! them on and off.

use super::flags::{Flag, Flags};

/// The rules of the protocol, numbered from 1. Without one of them, a handler can run twice, or two
/// clients can get different answers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Rule {
    /// Rule 1: all commands of a request have the same token. If a claim finds its own token in the
    /// store, it is a success.
    OneToken = 1,
    /// Rule 2: the record of the first success is stored, whatever claim the store has. It never
    /// replaces another record. Without this rule, [`Complete`] says when a record is stored.
    FirstSuccess,
    /// Rule 3: if the store already has the record of a duplicate when a run ends, the client gets
    /// this record, also after a failure.
    AnswerFromRecord,
    /// Rule 4: if the store has no entry any more, a renewal writes the claim again. A renewal
    /// never replaces the entry of another request, and a release removes only the own claim: see
    /// [`Mistake::RenewTakesAny`] and [`Mistake::ReleaseFreesAny`].
    RenewRestores,
    /// Rule 5: the last write of a request is sent again until the store accepts it, the retention
    /// is over or the process ends. The client does not wait for it. See also
    /// [`Mistake::ReportOutlivesRetention`].
    ReportKept,
    /// Rule 6: a request sends either a record or a release. So a record that was not accepted is
    /// never followed by a release. See also [`Mistake::CompleteAfterFailure`].
    ReportOnce,
    /// Rule 7: a request that has seen the claim of another one never runs without a claim. It gets
    /// a 409.
    SeenStaysGuarded,
    /// Rule 8: a request runs without a claim only if no duplicate runs, or has succeeded, in the
    /// same process.
    OncePerProcess,
    /// Rule 9: a run without a claim also sends its record or its release.
    UnguardedReports,
    /// Rule 10: a request that is rejected sends a release after its claim, because the store may
    /// still carry out the claim.
    RejectionReleases,
    /// Rule 11: a request that was waiting claims the key before it runs. It is not enough that it
    /// was woken.
    ClaimAgain,
    /// Rule 12: the commands of one request reach the store in the order in which they were sent.
    InOrder,
    /// Rule 13, optional: the store keeps a claim whose lease has expired. A retry gets the answer
    /// "outcome unknown", and does not run.
    UnknownOutcome,
}

impl Flag for Rule {
    fn bit(self) -> u16 {
        1 << (self as u16)
    }
}

/// When a record is stored without [`Rule::FirstSuccess`]. It always replaces the own claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Complete {
    /// Only then.
    Strict,
    /// Also if the store has no entry any more.
    Adopt,
    /// Also if there is no entry, or the claim of a duplicate.
    OverDuplicate,
}

/// What a request does if the store does not answer its claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outage {
    /// It is rejected with 503.
    Closed,
    /// It runs without a claim.
    Open,
}

/// A mistake that an implementation could make. Each one must break a promise.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Mistake {
    /// A release also removes the claim of another request.
    ReleaseFreesAny,
    /// A renewal also replaces the claim of another request.
    RenewTakesAny,
    /// A record replaces the record of another request.
    CompleteOverRecord,
    /// A claim does not compare the fingerprints.
    ClaimIgnoresBody,
    /// A record is sent after a failure.
    CompleteAfterFailure,
    /// A waiting request has no time limit.
    WaitForEver,
    /// A record is sent again after its retention is over.
    ReportOutlivesRetention,
}

/// One design.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    kept: Flags<Rule>,
    /// When a record is stored without [`Rule::FirstSuccess`].
    pub(crate) complete: Complete,
    /// What a request does if the store does not answer.
    pub(crate) outage: Outage,
    /// True if the store is in the memory of the process. Then a crash removes the records, and a
    /// claim has no lease.
    pub(crate) in_memory: bool,
    /// The mistake of the implementation, if it has one.
    pub(crate) mistake: Option<Mistake>,
}

impl Rules {
    /// The engine with its default settings: rules 1 to 11. If the store does not answer, handlers
    /// run without a claim.
    pub(crate) fn engine() -> Self {
        Self {
            kept: Flags::of(&[
                Rule::OneToken,
                Rule::FirstSuccess,
                Rule::AnswerFromRecord,
                Rule::RenewRestores,
                Rule::ReportKept,
                Rule::ReportOnce,
                Rule::SeenStaysGuarded,
                Rule::OncePerProcess,
                Rule::UnguardedReports,
                Rule::RejectionReleases,
                Rule::ClaimAgain,
            ]),
            ..Self::plain()
        }
    }

    /// The simplest protocol: tokens are compared, and nothing more.
    pub(crate) fn plain() -> Self {
        Self {
            kept: Flags::of(&[Rule::OneToken, Rule::ReportOnce, Rule::ClaimAgain]),
            complete: Complete::Adopt,
            outage: Outage::Open,
            in_memory: false,
            mistake: None,
        }
    }

    /// The engine with a store in the memory of its process.
    pub(crate) fn in_memory() -> Self {
        Self {
            in_memory: true,
            ..Self::engine().closed()
        }
    }

    /// The same design, but no handler runs without a claim.
    pub(crate) fn closed(self) -> Self {
        Self {
            outage: Outage::Closed,
            ..self
        }
    }

    /// The same design with `rule`.
    pub(crate) fn with(mut self, rule: Rule) -> Self {
        self.kept.set(rule, true);
        self
    }

    /// The same design without `rule`.
    pub(crate) fn without(mut self, rule: Rule) -> Self {
        self.kept.set(rule, false);
        self
    }

    /// The same design with this choice in place of [`Rule::FirstSuccess`].
    pub(crate) fn completing(self, complete: Complete) -> Self {
        Self {
            complete,
            ..self.without(Rule::FirstSuccess)
        }
    }

    /// The same design with a mistake.
    pub(crate) fn mistaken(self, mistake: Mistake) -> Self {
        Self {
            mistake: Some(mistake),
            ..self
        }
    }

    /// True if the design has this rule.
    pub(crate) fn keep(self, rule: Rule) -> bool {
        self.kept.has(rule)
    }

    /// True if the implementation has this mistake.
    pub(crate) fn make(self, mistake: Mistake) -> bool {
        self.mistake == Some(mistake)
    }
}
