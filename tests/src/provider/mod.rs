//! The fake provider for all calls of workflows, such as `charge` and `ship`.
//!
//! It remembers an idempotency key for 24 hours, fails as a test has planned, and keeps a ledger of
//! its effects. It accepts any name as an operation, so a new step needs no change here.
//!
//! A *selector* chooses calls. It is an operation (`charge`), or an operation with the number of an
//! order (`charge a`).

#![expect(
    clippy::missing_errors_doc,
    clippy::missing_panics_doc,
    clippy::must_use_candidate,
    missing_debug_implementations,
    reason = "only tests call these functions, and a test plans their errors"
)]

mod remote;
mod ledger;

use std::{
    collections::{HashMap, VecDeque},
    future::pending,
    io::{self, ErrorKind},
    sync::Arc,
    time::Duration,
};

use idempotent_runtime::workflow::CallSafety;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{sync::Notify, time::Instant};

use self::ledger::Ledger;
pub use self::remote::{ProviderClient, ProviderServer};
use crate::{http::until, wait::eventually};

/// How long the provider remembers a key.
pub const DAY: Duration = Duration::from_hours(24);
/// What makes a call to the provider safe to repeat.
pub const KEYS: CallSafety = CallSafety::KeyValidFor(DAY);

/// The amount that the provider has accepted. `None` means declined, and is stored as `null`.
pub type Answer = Option<u32>;

/// What a customer buys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// Identifies the order in selectors and in the ledger.
    pub number: String,
    /// The price.
    pub amount: u32,
}

/// An order with the amount 5.
pub fn order(number: &str) -> Order {
    Order {
        number: number.into(),
        amount: 5,
    }
}

/// One call, or one visit of a point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// The name of the [`ProviderClient`], if the call came over HTTP.
    pub sender: Option<String>,
    /// For example `charge`.
    pub operation: String,
    /// The order that the call is for.
    pub order: Order,
    /// Without a key, the provider cannot recognize a duplicate.
    pub key: Option<String>,
}

impl Call {
    /// True if the [`ProviderClient`] with this name has sent the call.
    pub fn is_from(&self, sender: &str) -> bool {
        self.sender.as_deref() == Some(sender)
    }

    fn local(operation: &str, key: Option<String>, order: &Order) -> Self {
        Self {
            sender: None,
            operation: operation.into(),
            order: order.clone(),
            key,
        }
    }
}

/// What happens to a call, or at a point between two steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Plan {
    /// The call takes effect, and returns its answer.
    Succeed,
    /// The answer is `None`, and the call has no effect.
    Decline,
    /// The call does not reach the provider. See [`is_refused`].
    RefuseConnection,
    /// The provider sees the key, and fails without an effect.
    ServerError,
    /// The call has no effect, and never returns.
    HangBeforeEffect,
    /// The call takes effect, but returns an error.
    LoseReply,
    /// The call takes effect, and then panics.
    Panic,
    /// The call takes effect, and returns after [`Provider::open_gate`].
    WaitAtGate,
    /// The call takes effect, and never returns.
    Hang,
}

impl Plan {
    fn fail_before_effect(self) -> io::Result<()> {
        match self {
            Self::RefuseConnection => Err(ErrorKind::ConnectionRefused.into()),
            Self::ServerError => Err(io::Error::other("500 Internal Server Error")),
            _ => Ok(()),
        }
    }
}

/// True for the error of [`Plan::RefuseConnection`], after which a call has had no effect.
pub fn is_refused(error: &io::Error) -> bool {
    error.kind() == ErrorKind::ConnectionRefused
}

/// All clones are the same provider.
#[derive(Clone, Default)]
pub struct Provider {
    state: Arc<Mutex<State>>,
    gate: Arc<Notify>,
}

type Planner = Box<dyn FnMut(&Call) -> Plan + Send>;

/// The key of each map is a selector.
#[derive(Default)]
struct State {
    next: HashMap<String, VecDeque<Plan>>,
    always: HashMap<String, Plan>,
    planner: Option<Planner>,
    log: Vec<Call>,
    call_times: HashMap<String, Vec<Instant>>,
    arrivals_at_gate: usize,
    ledger: Ledger,
}

/// For workflows.
impl Provider {
    /// Makes a call. `key` is `None` for a service without idempotency keys.
    pub async fn send(
        &self,
        operation: &str,
        key: Option<String>,
        order: &Order,
    ) -> io::Result<Answer> {
        self.receive(Call::local(operation, key, order)).await
    }

    /// Charges 5 for the order `a`.
    pub async fn charge(&self, key: Option<String>) -> io::Result<Answer> {
        self.send("charge", key, &order("a")).await
    }

    /// A point outside all steps. It has no effect, but is planned and counted like a call.
    pub async fn pass(&self, point: &str, order: &Order) -> io::Result<()> {
        let opened = self.gate.notified();
        let plan = self.state.lock().begin(Call::local(point, None, order));
        plan.fail_before_effect()?;
        self.follow(plan, opened).await
    }

    /// Returns after the next [`open_gate`](Self::open_gate).
    pub async fn wait_at_gate(&self) {
        let opened = self.gate.notified();
        self.state.lock().arrivals_at_gate += 1;
        opened.await;
    }

    async fn receive(&self, call: Call) -> io::Result<Answer> {
        // A test may open the gate as soon as it sees the call.
        let opened = self.gate.notified();
        let (plan, answer) = {
            let mut state = self.state.lock();
            let plan = state.begin(call.clone());
            (plan, state.ledger.book(call, plan)?)
        };
        self.follow(plan, opened).await?;
        Ok(answer)
    }

    async fn follow(&self, plan: Plan, gate_opened: impl Future<Output = ()>) -> io::Result<()> {
        match plan {
            Plan::LoseReply => {
                return Err(io::Error::new(ErrorKind::TimedOut, "the reply is lost"));
            }
            Plan::Panic => panic!("the test has planned this panic"),
            Plan::WaitAtGate => {
                self.state.lock().arrivals_at_gate += 1;
                gate_opened.await;
            }
            Plan::Hang | Plan::HangBeforeEffect => pending().await,
            _ => {}
        }
        Ok(())
    }
}

/// Plans.
impl Provider {
    /// Plans the next call that matches the selector. Calls without a plan succeed.
    pub fn next(&self, selector: &str, plan: Plan) {
        let next = &mut self.state.lock().next;
        next.entry(selector.into()).or_default().push_back(plan);
    }

    /// Plans all calls that match the selector. The plans of [`next`](Self::next) are used first.
    pub fn always(&self, selector: &str, plan: Plan) {
        self.state.lock().always.insert(selector.into(), plan);
    }

    /// Plans all calls that match no selector.
    pub fn plan_with(&self, planner: impl FnMut(&Call) -> Plan + Send + 'static) {
        self.state.lock().planner = Some(Box::new(planner));
    }

    /// Declines these calls, whatever else their plans do.
    pub fn decline_if(&self, is_declined: fn(&Call) -> bool) {
        self.state.lock().ledger.is_declined = Some(is_declined);
    }

    /// From now on, a key does not expire after a day.
    pub fn never_forget_keys(&self) {
        self.state.lock().ledger.never_forgets = true;
    }

    /// Lets the calls continue that are waiting now.
    pub fn open_gate(&self) {
        self.gate.notify_waiters();
    }
}

/// What has happened.
impl Provider {
    /// What has really happened to an order, such as `charge 5, ship 5`.
    pub fn effects(&self, order: &str) -> String {
        let ledger = &self.state.lock().ledger;
        let effects = ledger.effects_by_order.get(order);
        effects.map(|list| list.join(", ")).unwrap_or_default()
    }

    /// The effects of an order of 5 without their amounts, such as `charge, ship`.
    pub fn history(&self, order: &str) -> String {
        self.effects(order).replace(" 5", "")
    }

    /// The effects of all orders, oldest first.
    pub fn all_effects(&self) -> String {
        self.state.lock().ledger.effects.join(", ")
    }

    /// All calls, including failed calls.
    pub fn log(&self) -> Vec<Call> {
        self.state.lock().log.clone()
    }

    /// The number of calls that match the selector, including failed calls.
    pub fn calls(&self, selector: &str) -> usize {
        let state = self.state.lock();
        state.call_times.get(selector).map_or(0, Vec::len)
    }

    /// When each of these calls has begun.
    pub fn call_times(&self, selector: &str) -> Vec<Instant> {
        let state = self.state.lock();
        state.call_times.get(selector).cloned().unwrap_or_default()
    }

    /// The key of each call of this operation, including failed calls.
    pub fn keys(&self, operation: &str) -> Vec<String> {
        let calls = self.log().into_iter();
        let calls = calls.filter(|call| call.operation == operation);
        calls.filter_map(|call| call.key).collect()
    }

    /// True if the provider has answered a call with this key.
    pub fn knows_key(&self, key: &str) -> bool {
        self.state.lock().ledger.has_answered(key)
    }

    /// Waits until this number of calls has begun.
    pub async fn wait_for_calls(&self, selector: &str, count: usize) {
        let what = format!("call {count} of `{selector}`");
        eventually(&what, async || self.calls(selector) >= count).await;
    }

    /// Waits until the gate has been reached this number of times.
    pub async fn wait_for_arrivals(&self, count: usize) {
        until(|| self.state.lock().arrivals_at_gate >= count).await;
    }
}

impl State {
    /// Logs the call, and returns its plan.
    fn begin(&mut self, call: Call) -> Plan {
        let of_order = format!("{} {}", call.operation, call.order.number);
        let selectors = [of_order, call.operation.clone()];
        for selector in &selectors {
            let times = self.call_times.entry(selector.clone()).or_default();
            times.push(Instant::now());
        }
        let plan = selectors.iter().find_map(|selector| {
            let next = self.next.get_mut(selector).and_then(VecDeque::pop_front);
            next.or_else(|| self.always.get(selector).copied())
        });
        let plan = plan.or_else(|| self.planner.as_mut().map(|planner| planner(&call)));
        self.log.push(call);
        plan.unwrap_or(Plan::Succeed)
    }
}
