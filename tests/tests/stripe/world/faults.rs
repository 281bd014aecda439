//! Which request gets which fault: first the planned ones, and then random ones.

use std::{collections::BTreeMap, time::Duration};

use idempotent_tests::random::Random;
use parking_lot::Mutex;
use tokio::{sync::watch, time::sleep};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Call {
    Create,
    Confirm,
    Cancel,
    FullRefund,
    PartialRefund,
    Read,
    ListRefunds,
    Ship,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    /// The request gets this status before anybody looks at its key.
    Rejected(u16),
    /// The payment fails, and its confirmation gets a 402 with the code `try_again_later`.
    TemporaryDecline,
    /// The request runs, and a gateway replaces its answer with a 504.
    LostAnswer,
    Stored500WithEffect,
    Stored500WithoutEffect,
    Stored503WithEffect,
    /// The refund has the status `failed`. Its key is forgotten at once, and not after a day.
    FailedRefund,
    /// The refund has the status `pending` until the test ends it.
    PendingRefund,
    /// The refund gets a 400 with the code `charge_disputed`, which is stored under its key.
    Disputed,
    /// The customer passes 3-D Secure just before the request runs.
    CustomerPaysFirst,
    /// The request stays in flight until the test unblocks it.
    Held,
}

#[derive(Default)]
pub(crate) struct Faults {
    state: Mutex<State>,
    is_unblocked: watch::Sender<bool>,
}

#[derive(Default)]
struct State {
    planned: Vec<(Call, Fault)>,
    random: Option<Random>,
    counts: BTreeMap<(Call, Fault), u32>,
    requests: usize,
    arrived: BTreeMap<Call, usize>,
}

impl Faults {
    /// Each fault hits the next request of its kind that can have it.
    pub(crate) fn plan(&self, faults: &[(Call, Fault)]) {
        self.state.lock().planned.extend(faults);
    }

    pub(crate) fn planned(&self) -> Vec<(Call, Fault)> {
        self.state.lock().planned.clone()
    }

    pub(crate) fn clear_plan(&self) {
        self.state.lock().planned.clear();
    }

    /// From now on, requests also have random faults and a random latency.
    pub(crate) fn randomize(&self, random: Random) {
        self.state.lock().random = Some(random);
    }

    pub(crate) fn unblock(&self) {
        self.is_unblocked.send_replace(true);
    }

    /// How often each fault has happened.
    pub(crate) fn counts(&self) -> BTreeMap<(Call, Fault), u32> {
        self.state.lock().counts.clone()
    }

    /// How many requests other than reads have arrived.
    pub(crate) fn requests(&self) -> usize {
        self.state.lock().requests
    }

    /// How many requests of this kind have arrived.
    pub(crate) fn arrived(&self, call: Call) -> usize {
        self.state.lock().arrived.get(&call).copied().unwrap_or(0)
    }

    /// A repeated key does not run again, so only the network can fail it.
    pub(super) fn next(&self, call: Call, is_repeat: bool) -> Option<Fault> {
        let fits = |fault| !is_repeat || matches!(fault, Fault::Rejected(_) | Fault::LostAnswer);
        let mut state = self.state.lock();
        state.requests += usize::from(!matches!(call, Call::Read | Call::ListRefunds));
        *state.arrived.entry(call).or_default() += 1;
        let planned = (state.planned.iter()).position(|&(of, fault)| of == call && fits(fault));
        let fault = match planned {
            Some(position) => state.planned.remove(position).1,
            None => random_fault(state.random.as_mut()?, call).filter(|&fault| fits(fault))?,
        };
        *state.counts.entry((call, fault)).or_default() += 1;
        Some(fault)
    }

    /// Gives a kill the time to hit a request.
    pub(super) async fn latency(&self) {
        let millis = (self.state.lock().random.as_mut()).map(|random| random.between(0, 80));
        sleep(Duration::from_millis(millis.unwrap_or(0))).await;
    }

    pub(super) async fn until_unblocked(&self) {
        let mut is_unblocked = self.is_unblocked.subscribe();
        is_unblocked.wait_for(|&is| is).await.unwrap();
    }
}

fn random_fault(random: &mut Random, call: Call) -> Option<Fault> {
    Some(match (call, random.between(0, 99)) {
        (_, 0..3) => Fault::Rejected(429),
        (_, 3..6) => Fault::Rejected(503),
        (_, 6..10) => Fault::LostAnswer,
        (Call::Read | Call::ListRefunds | Call::Ship, _) | (Call::Create, 14..) => return None,
        (_, roll @ 10..34) if roll % 2 == 0 => Fault::Stored500WithEffect,
        (_, 10..34) => Fault::Stored500WithoutEffect,
        (Call::Cancel, 34..60) => Fault::CustomerPaysFirst,
        _ => return None,
    })
}
