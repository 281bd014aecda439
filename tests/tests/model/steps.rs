//! Every step that a request, the network or a fault can take: when it can be taken, and where it
//! leads.

use super::{
    cast::Id,
    engine::failed,
    explore::Machine,
    request::{Answer, Command, Guard, Mark, Phase},
    rules::{Mistake, Outage, Rule},
    state::{LEASE, Protocol, Slot, State, pending},
    store::{fail_over, lose_all},
};

/// What happens to a command.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Link {
    /// The store carries it out, and the answer arrives.
    Fine,
    /// The store carries it out, but the answer is lost. The sender gets an error.
    ReplyLost,
    /// It does not reach the store. The sender gets an error.
    Unreachable,
    /// The sender gets an error, and the store carries it out later.
    Late,
}

/// One step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    /// The client sends the request.
    Send(Id),
    /// The store gets the claim, the record or the release that this request has sent.
    Store(Id, Command, Link),
    /// The running request renews its claim.
    Renew(Id, Link),
    /// The store carries out a command whose sender no longer waits.
    Late(Id, Command),
    /// The request sends its failed command again.
    Retry(Id),
    /// The request no longer sends its command.
    GiveUp(Id),
    /// An engine with a mistake releases the claim after a success that it could not store.
    ReleaseInstead(Id),
    /// The handler succeeds.
    Succeed(Id),
    /// The handler fails.
    Fail(Id),
    /// A waiting request is woken.
    Wake(Id),
    /// The time limit of a waiting request is over.
    TimeOut(Id),
    /// A process crashes with all its requests.
    Crash(u8),
    /// The process of the running request is paused or disconnected until the lease has expired.
    Pause,
    /// One tick passes for a claim that nobody renews.
    Tick,
    /// The store restarts empty.
    LoseAll,
    /// A replica of the store that lacks the last write becomes the new store.
    Failover,
    /// The retention of a record is over, or of a claim that was kept after its lease.
    Expire,
}

impl Machine for Protocol {
    type State = State;
    type Action = Action;

    fn start(&self) -> State {
        State::start(self.faults)
    }

    fn actions(&self, state: &State, into: &mut Vec<Action>) {
        for i in self.cast.everyone() {
            self.offer_request(state, i, into);
        }
        self.offer_faults(state, into);
    }

    fn step(&self, state: &State, action: Action) -> State {
        let mut next = *state;
        let s = &mut next;
        match action {
            Action::Send(i) => s[i].phase = Phase::Claiming,
            Action::Store(i, command, link) => self.send(s, i, command, link),
            Action::Renew(i, link) => self.send(s, i, Command::Renew, link),
            Action::Late(i, command) => self.arrive_late(s, i, command),
            Action::Retry(i) => retry(s, i),
            Action::GiveUp(i) if s[i].phase == Phase::ClaimFailed => self.give_up_claim(s, i),
            Action::GiveUp(i) => s.finish(i, Answer::None),
            Action::ReleaseInstead(i) => s[i].phase = Phase::Releasing,
            Action::Succeed(i) => self.after_run(s, i, true),
            Action::Fail(i) => self.after_run(s, i, false),
            Action::Wake(i) if self.rules.keep(Rule::ClaimAgain) => s[i].phase = Phase::Claiming,
            Action::Wake(i) => self.begin(s, i, Guard::Claimed),
            Action::TimeOut(i) => self.reject(s, i, Answer::Busy),
            Action::Crash(replica) => self.crash(s, replica),
            Action::Pause => self.pause(s),
            Action::Tick => self.tick(s),
            Action::LoseAll => lose_all(s),
            Action::Failover => fail_over(s),
            Action::Expire => self.expire(s),
        }
        next
    }
}

impl Protocol {
    fn send(&self, state: &mut State, i: Id, command: Command, link: Link) {
        match link {
            Link::Fine => return self.carry_out(state, i, command, true),
            Link::ReplyLost => {
                state.faults.reply_lost -= 1;
                self.carry_out(state, i, command, false);
            }
            Link::Unreachable => state.faults.unreachable -= 1,
            Link::Late => {
                state.faults.late -= 1;
                state[i].late = Some(command);
            }
        }
        failed(state, i);
    }

    fn arrive_late(&self, state: &mut State, i: Id, command: Command) {
        state[i].late = None;
        self.carry_out(state, i, command, false);
        if self.rules.keep(Rule::RejectionReleases) && state[i].over_without_run() {
            // The release that was sent after the claim.
            self.on_release(state, i);
        }
    }
}

fn retry(state: &mut State, i: Id) {
    let request = &mut state[i];
    request.phase = match request.phase {
        Phase::ClaimFailed => {
            request.marks.set(Mark::Retried, true);
            Phase::Claiming
        }
        Phase::CompleteFailed => Phase::Completing,
        _ => Phase::Releasing,
    };
}

impl Protocol {
    /// The steps of request `i`.
    pub(super) fn offer_request(&self, state: &State, i: Id, into: &mut Vec<Action>) {
        let request = &state[i];
        if let Some(command) = pending(request.phase) {
            let passes = request.late.is_none() || !self.rules.keep(Rule::InOrder);
            let faults = state.faults;
            let links = [
                (Link::Fine, passes),
                (Link::ReplyLost, passes && faults.reply_lost > 0),
                (Link::Unreachable, faults.unreachable > 0),
                (Link::Late, faults.late > 0 && request.late.is_none()),
            ];
            let open = links.into_iter().filter(|(_, open)| *open);
            into.extend(open.map(|(link, _)| Action::Store(i, command, link)));
        }
        into.extend(request.late.map(|command| Action::Late(i, command)));
        match request.phase {
            Phase::Idle => into.push(Action::Send(i)),
            Phase::ClaimFailed => {
                if !request.has(Mark::Retried) {
                    into.push(Action::Retry(i));
                }
                into.push(Action::GiveUp(i));
            }
            Phase::Waiting => self.offer_waiter(state, i, into),
            Phase::Running => self.offer_run(state, i, into),
            Phase::CompleteFailed | Phase::ReleaseFailed => {
                into.push(Action::Retry(i));
                if !self.rules.keep(Rule::ReportKept) {
                    into.push(Action::GiveUp(i));
                }
                let mistaken = !self.rules.keep(Rule::ReportOnce);
                if mistaken && request.phase == Phase::CompleteFailed {
                    into.push(Action::ReleaseInstead(i));
                }
            }
            _ => {}
        }
    }

    fn offer_waiter(&self, state: &State, i: Id, into: &mut Vec<Action>) {
        let claim_stands = matches!(state.slot, Slot::Claim { by, left } if by != i && left > 0);
        let asks_replica =
            self.rules.outage == Outage::Open && self.rules.keep(Rule::OncePerProcess);
        let run_stands = asks_replica
            && self
                .busy_in_replica(state, i)
                .is_some_and(|j| state[j].answer == Answer::None);
        if !claim_stands && !run_stands {
            into.push(Action::Wake(i));
        }
        if !self.rules.make(Mistake::WaitForEver) {
            into.push(Action::TimeOut(i));
        }
    }

    fn offer_run(&self, state: &State, i: Id, into: &mut Vec<Action>) {
        let request = &state[i];
        into.push(Action::Succeed(i));
        into.push(Action::Fail(i));
        if request.guard != Guard::Claimed && !self.rules.keep(Rule::RenewRestores) {
            return;
        }
        let fresh = state.slot == Slot::Claim { by: i, left: LEASE };
        if !fresh && !request.has(Mark::Lapsed) {
            into.push(Action::Renew(i, Link::Fine));
        }
        if state.faults.late > 0 && request.late.is_none() {
            into.push(Action::Renew(i, Link::Late));
        }
    }

    /// What can happen to the replicas and to the store.
    pub(super) fn offer_faults(&self, state: &State, into: &mut Vec<Action>) {
        let faults = state.faults;
        if faults.crash > 0 {
            let hit = |replica: &u8| {
                let mut there =
                    (self.cast.everyone()).filter(|&i| self.cast[i].replica == *replica);
                self.rules.in_memory && *replica == 0 || there.any(|i| state[i].alive())
            };
            into.extend([0, 1].into_iter().filter(hit).map(Action::Crash));
        }
        if let Slot::Claim { by, left: 1.. } = state.slot
            && !self.rules.in_memory
        {
            if !state[by].alive() {
                into.push(Action::Tick);
            } else if faults.pause > 0 {
                into.push(Action::Pause);
            }
        }
        if state.slot != Slot::Vacant && faults.loss > 0 {
            into.push(Action::LoseAll);
        }
        if state.slot != state.older && faults.failover > 0 {
            into.push(Action::Failover);
        }
        let expires = matches!(
            state.slot,
            Slot::Record { .. } | Slot::Claim { left: 0, .. }
        );
        if expires && faults.retention > 0 {
            into.push(Action::Expire);
        }
    }
}
