//! A fake provider for all calls, such as `charge` and `ship`. It remembers a key for 24 hours.

use std::{
    collections::{HashMap, VecDeque},
    io::{self, ErrorKind},
    sync::Arc,
    time::Duration,
};

use idempotent_runtime::KeyLifetime;
use idempotent_tests::http::until;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

pub(crate) const DAY: Duration = Duration::from_hours(24);
pub(crate) const KEYS: KeyLifetime = KeyLifetime::AtLeast(DAY);

/// The amount that the provider has accepted. `None` means declined, and is stored as `null`.
pub(crate) type Answer = Option<u32>;

/// What happens to one call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Plan {
    Decline,
    /// The call does not reach the provider.
    RefuseConnection,
    /// The provider sees the key, and fails without an effect.
    ServerError,
    /// The call takes effect, but returns an error.
    LoseReply,
    /// The call takes effect, and then panics.
    Panic,
    /// The call takes effect, and returns after [`Gate::open`].
    WaitAtGate,
}

#[derive(Clone, Default)]
pub(crate) struct Provider {
    state: Arc<Mutex<State>>,
    pub(crate) gate: Gate,
}

#[derive(Default)]
struct State {
    plans: HashMap<String, VecDeque<Plan>>,
    /// The keys of all calls, by operation.
    calls: HashMap<String, Vec<String>>,
    keys: HashMap<String, KnownKey>,
    never_forgets: bool,
    effects: Vec<String>,
}

struct KnownKey {
    first_seen: Instant,
    answer: Option<Answer>,
}

impl Provider {
    /// Plans the next call of this operation. Calls without a plan succeed.
    pub(crate) fn next(&self, operation: &str, plan: Plan) {
        let plans = &mut self.state.lock().plans;
        plans.entry(operation.into()).or_default().push_back(plan);
    }

    pub(crate) fn never_forget_keys(&self) {
        self.state.lock().never_forgets = true;
    }

    /// What has really happened, such as `charge 5, ship 5`.
    pub(crate) fn effects(&self) -> String {
        self.state.lock().effects.join(", ")
    }

    /// The key of each call of this operation, including failed calls.
    pub(crate) fn keys(&self, operation: &str) -> Vec<String> {
        self.state
            .lock()
            .calls
            .get(operation)
            .cloned()
            .unwrap_or_default()
    }

    /// A key for a call that the provider cannot recognize as a duplicate.
    pub(crate) fn unused_key(&self) -> String {
        self.state
            .lock()
            .calls
            .values()
            .flatten()
            .count()
            .to_string()
    }

    pub(crate) async fn send(
        &self,
        operation: &str,
        key: String,
        amount: u32,
    ) -> io::Result<Answer> {
        let plan = self
            .state
            .lock()
            .plans
            .get_mut(operation)
            .and_then(VecDeque::pop_front);
        let answer = self.state.lock().receive(operation, key, amount, plan)?;
        match plan {
            Some(Plan::LoseReply) => return Err(ErrorKind::TimedOut.into()),
            Some(Plan::Panic) => panic!("the test has planned this panic"),
            Some(Plan::WaitAtGate) => self.gate.pass().await,
            _ => {}
        }
        Ok(answer)
    }
}

impl State {
    fn receive(
        &mut self,
        operation: &str,
        key: String,
        amount: u32,
        plan: Option<Plan>,
    ) -> io::Result<Answer> {
        self.calls
            .entry(operation.into())
            .or_default()
            .push(key.clone());
        if plan == Some(Plan::RefuseConnection) {
            return Err(ErrorKind::ConnectionRefused.into());
        }
        self.keys
            .retain(|_, known| self.never_forgets || known.first_seen.elapsed() < DAY);
        let known = self.keys.entry(key).or_insert_with(|| KnownKey {
            first_seen: Instant::now(),
            answer: None,
        });
        if plan == Some(Plan::ServerError) {
            return Err(io::Error::other("500 Internal Server Error"));
        }
        Ok(*known.answer.get_or_insert_with(|| {
            if plan == Some(Plan::Decline) {
                return None;
            }
            self.effects.push(format!("{operation} {amount}"));
            Some(amount)
        }))
    }
}

pub(crate) fn is_refused(error: &io::Error) -> bool {
    error.kind() == ErrorKind::ConnectionRefused
}

/// Stops workflows until the test lets them continue.
#[derive(Clone, Default)]
pub(crate) struct Gate {
    arrivals: Arc<Mutex<usize>>,
    opened: Arc<Notify>,
}

impl Gate {
    pub(crate) async fn pass(&self) {
        let opened = self.opened.notified();
        *self.arrivals.lock() += 1;
        opened.await;
    }

    pub(crate) async fn wait_for_arrivals(&self, count: usize) {
        until(|| *self.arrivals.lock() >= count).await;
    }

    /// Lets the workflows continue that are waiting now.
    pub(crate) fn open(&self) {
        self.opened.notify_waiters();
    }
}
