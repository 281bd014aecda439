//! A fake provider for all calls, such as `charge` and `ship`. It remembers a key for 24 hours.

use std::{
    collections::{HashMap, VecDeque},
    future::pending,
    io::{self, ErrorKind},
    sync::Arc,
    time::Duration,
};

use idempotent_tests::wait::eventually;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use crate::checkout::Order;

pub(crate) const DAY: Duration = Duration::from_hours(24);

/// The amount that the provider has accepted. `None` means declined.
pub(crate) type Answer = Option<u32>;

/// What happens to a call, or at a point between two steps.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Plan {
    Succeed,
    Decline,
    /// The call does not reach the provider.
    RefuseConnection,
    /// The provider sees the key, and fails without an effect.
    ServerError,
    /// The call takes effect, but returns an error.
    LoseReply,
    /// The call takes effect, and then panics.
    Panic,
    /// The call takes effect, and returns after [`Provider::open_gate`].
    WaitAtGate,
    /// The call takes effect, and never returns.
    Hang,
}

#[derive(Clone, Default)]
pub(crate) struct Provider {
    state: Arc<Mutex<State>>,
    gate: Arc<Notify>,
}

/// The key of each map is a *selector*: an operation (`charge`), or an operation with the number of
/// an order (`charge a`).
#[derive(Default)]
struct State {
    next: HashMap<String, VecDeque<Plan>>,
    always: HashMap<String, Plan>,
    calls: HashMap<String, Vec<Instant>>,
    ledger: Ledger,
}

impl Provider {
    /// Plans the next call that matches the selector. Calls without a plan succeed.
    pub(crate) fn next(&self, selector: &str, plan: Plan) {
        let next = &mut self.state.lock().next;
        next.entry(selector.into()).or_default().push_back(plan);
    }

    /// Plans all calls that match the selector. The plans of [`next`](Self::next) are used first.
    pub(crate) fn always(&self, selector: &str, plan: Plan) {
        self.state.lock().always.insert(selector.into(), plan);
    }

    /// Lets the calls continue that are waiting now.
    pub(crate) fn open_gate(&self) {
        self.gate.notify_waiters();
    }

    /// When each call has begun, including failed calls.
    pub(crate) fn call_times(&self, selector: &str) -> Vec<Instant> {
        let state = self.state.lock();
        state.calls.get(selector).cloned().unwrap_or_default()
    }

    pub(crate) fn calls(&self, selector: &str) -> usize {
        self.state.lock().calls.get(selector).map_or(0, Vec::len)
    }

    pub(crate) async fn wait_for_calls(&self, selector: &str, count: usize) {
        let what = format!("call {count} of `{selector}`");
        eventually(&what, async || self.calls(selector) >= count).await;
    }

    /// What has really happened to an order, such as `charge 5, ship 5`.
    pub(crate) fn effects(&self, order: &str) -> String {
        let ledger = &self.state.lock().ledger;
        let effects = ledger.effects.get(order);
        effects.map(|list| list.join(", ")).unwrap_or_default()
    }

    pub(crate) fn knows_key(&self, key: &str) -> bool {
        self.state.lock().ledger.answers.contains_key(key)
    }

    /// `key` is `None` for a service without idempotency keys.
    pub(crate) async fn send(
        &self,
        operation: &str,
        key: Option<String>,
        order: &Order,
    ) -> io::Result<Answer> {
        let opened = self.gate.notified();
        let (plan, answer) = {
            let mut state = self.state.lock();
            let plan = state.begin_call(operation, order);
            (plan, state.ledger.book(operation, key, order, plan)?)
        };
        follow(plan, opened).await?;
        Ok(answer)
    }

    /// A point outside all steps. It has no effect, but is planned and counted like a call.
    pub(crate) async fn pass(&self, point: &str, order: &Order) -> io::Result<()> {
        let opened = self.gate.notified();
        let plan = self.state.lock().begin_call(point, order);
        follow(plan, opened).await
    }
}

async fn follow(plan: Plan, gate_opened: impl Future<Output = ()>) -> io::Result<()> {
    match plan {
        Plan::LoseReply => return Err(io::Error::new(ErrorKind::TimedOut, "the reply is lost")),
        Plan::Panic => panic!("the test has planned this panic"),
        Plan::WaitAtGate => gate_opened.await,
        Plan::Hang => pending().await,
        _ => {}
    }
    Ok(())
}

impl State {
    fn begin_call(&mut self, operation: &str, order: &Order) -> Plan {
        let selectors = [format!("{operation} {}", order.number), operation.into()];
        for selector in &selectors {
            let times = self.calls.entry(selector.clone()).or_default();
            times.push(Instant::now());
        }
        let plan = selectors.iter().find_map(|selector| {
            let next = self.next.get_mut(selector).and_then(VecDeque::pop_front);
            next.or_else(|| self.always.get(selector).copied())
        });
        plan.unwrap_or(Plan::Succeed)
    }
}

#[derive(Default)]
struct Ledger {
    /// The time and the answer of the first call with each key.
    answers: HashMap<String, (Instant, Answer)>,
    /// By the number of the order.
    effects: HashMap<String, Vec<String>>,
}

impl Ledger {
    fn book(
        &mut self,
        operation: &str,
        key: Option<String>,
        order: &Order,
        plan: Plan,
    ) -> io::Result<Answer> {
        match plan {
            Plan::RefuseConnection => return Err(ErrorKind::ConnectionRefused.into()),
            Plan::ServerError => return Err(io::Error::other("500 Internal Server Error")),
            _ => {}
        }
        if let Some((first_seen, answer)) = key.as_ref().and_then(|key| self.answers.get(key))
            && first_seen.elapsed() < DAY
        {
            return Ok(*answer);
        }
        let answer = (plan != Plan::Decline).then_some(order.amount);
        if let Some(amount) = answer {
            let effects = self.effects.entry(order.number.clone()).or_default();
            effects.push(format!("{operation} {amount}"));
        }
        self.answers
            .extend(key.map(|key| (key, (Instant::now(), answer))));
        Ok(answer)
    }
}

pub(crate) fn is_refused(error: &io::Error) -> bool {
    error.kind() == ErrorKind::ConnectionRefused
}
