//! One try of a call: whether the library may send or skip it, and its way to the provider.

use std::{
    future::pending,
    io::{self, ErrorKind},
    time::Duration,
};

use tokio::time::{Instant, sleep};

use crate::{
    customer,
    ledger::Action,
    process::{Actor, Process},
    provider::{Answer, Call},
};

/// A call reaches its provider within this time, or never.
pub(crate) const CALL_GRACE_PERIOD: Duration = Duration::from_mins(1);

pub(crate) struct Try<'a> {
    process: &'a Process,
    input_id: &'a str,
    action: Action,
    amount: i64,
    skip_after: Option<Duration>,
    /// When the workflow began the step. The library must know all that was stored before.
    began: Instant,
    was_in_doubt: bool,
    was_draining: bool,
}

impl<'a> Try<'a> {
    pub(crate) async fn begin(
        process: &'a Process,
        input_id: &'a str,
        action: Action,
        amount: i64,
        skip_after: Option<Duration>,
    ) -> Self {
        Self {
            was_in_doubt: process.world.is_in_doubt().await,
            was_draining: process.is_draining(),
            began: Instant::now(),
            process,
            input_id,
            action,
            amount,
            skip_after,
        }
    }

    pub(crate) fn check_skip(&self) {
        let Self { process, .. } = self;
        let inputs = process.world.inputs().find(self.input_id);
        let is_late = |since: Instant| Some(since.elapsed()) >= self.skip_after;
        let reason = if is_late(inputs[0].waits.counts_from_earliest) {
            "it is too late"
        } else if inputs.iter().any(|input| input.may_be_cancelled) {
            "the workflow is cancelled"
        } else {
            return process
                .world
                .log
                .report("a call is skipped without a reason");
        };
        process.log(format_args!("skips {:?}: {reason}", self.action));
    }

    fn check_send(&self) -> Result<(), &'static str> {
        let input = self.process.world.inputs().find(self.input_id).pop();
        let input = input.ok_or("a call is sent before the input is stored")?;
        let came_first = |event: Option<Instant>| event.is_some_and(|time| time < self.began);
        let is_late = |since: Instant| {
            !self.was_in_doubt
                && self
                    .skip_after
                    .is_some_and(|limit| self.began > since + limit)
        };
        if came_first(input.paused_at) {
            Err("a paused workflow sends a call")
        } else if came_first(input.cancelled_at) && self.skip_after.is_some() {
            Err("a cancelled workflow sends a call that has `skip_after`")
        } else if is_late(input.waits.counts_from_latest) {
            Err("the first try of a call comes after `skip_after`")
        } else if self.was_draining && Process::actor() == Actor::Worker {
            Err("the worker begins a call during a drain")
        } else {
            if is_late(input.waits.first_step_at) {
                self.process.log("is not late, because it has waited");
            }
            Ok(())
        }
    }

    /// There is no interruption point before the call: no rule can stop a process that freezes
    /// between its last check and sending the call.
    pub(crate) async fn send(&self, key: String) -> io::Result<bool> {
        let Self {
            process, action, ..
        } = *self;
        let world = &process.world;
        if let Err(violation) = self.check_send() {
            world.log.report(violation);
        }
        // A drain at a random moment would seldom meet an attempt of the worker.
        if Process::actor() == Actor::Worker && world.fault(3) {
            process.shutdown.notify_one();
        }
        deliver(process, action, self.amount, key).await
    }
}

/// Takes a call to its provider, and the answer back. Either can be late or lost.
pub(crate) async fn deliver(
    process: &Process,
    action: Action,
    amount: i64,
    key: String,
) -> io::Result<bool> {
    let world = &process.world;
    if action == Action::Cancel && world.fault(30) {
        customer::act(world, "while the cancel is on its way");
    }
    let mut call = Call {
        purchase: world.providers().ledger.current_purchase(),
        action,
        amount,
        key,
        arrival: Instant::now(),
    };
    if world.fault(15) {
        process.log(format_args!("calls {action:?}: connection refused"));
        return Err(ErrorKind::ConnectionRefused.into());
    }
    if world.fault(12) {
        let delay = world.time_below(CALL_GRACE_PERIOD);
        process.log(format_args!("calls {action:?}, which arrives in {delay:?}"));
        call.arrival += delay;
        world.providers().delay(call);
        return no_answer(process).await;
    }
    process.log(format_args!("calls {action:?}"));
    let answer = world.providers().receive(&call);
    process.interruption_point("after a call").await;
    if world.fault(10) {
        return no_answer(process).await;
    }
    if world.fault(5) {
        sleep(world.time_below(Duration::from_secs(25))).await;
    }
    match answer {
        Answer::Error => Err(io::Error::other("500")),
        answer => Ok(answer == Answer::Done),
    }
}

async fn no_answer(process: &Process) -> io::Result<bool> {
    process.log("gets no answer");
    if process.world.percent(30) {
        pending::<()>().await;
    }
    Err(ErrorKind::TimedOut.into())
}
