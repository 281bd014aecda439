//! One provider for payments, shipments and stock. It honours idempotency keys, and runs in the
//! test process, so it survives each kill.

use std::{
    collections::{BTreeMap, HashMap},
    future::pending,
    io,
    sync::Arc,
    time::Duration,
};

use axum::{Json, Router, extract::State, http::StatusCode, routing::post};
use idempotent_tests::random::Random;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{net::TcpListener, sync::watch, task::JoinSet, time::sleep};

use super::order::{Order, Outcome, Step};

/// The status with which the provider rejects a call before it reads the key.
pub(super) const REJECTED: StatusCode = StatusCode::TOO_MANY_REQUESTS;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Call {
    /// The name of the process that has sent the call.
    pub(super) replica: String,
    pub(super) order: Order,
    pub(super) step: Step,
    pub(super) key: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    Rejection,
    ErrorBeforeEffect,
    ErrorAfterEffect,
    TimeoutBeforeEffect,
    TimeoutAfterEffect,
}

/// Each of them hits one call in 25.
pub(super) const FAULTS: [Fault; 5] = [
    Fault::Rejection,
    Fault::ErrorBeforeEffect,
    Fault::ErrorAfterEffect,
    Fault::TimeoutBeforeEffect,
    Fault::TimeoutAfterEffect,
];

pub(super) struct Provider {
    pub(super) url: String,
    shared: Arc<Shared>,
    /// The server stops when this is dropped.
    _server: JoinSet<io::Result<()>>,
}

#[derive(Default)]
struct Shared {
    books: Mutex<Books>,
    /// The replica whose charges get no answer for now.
    held: watch::Sender<Option<String>>,
}

#[derive(Default)]
struct Books {
    calls: Vec<Call>,
    answers: HashMap<String, bool>,
    effects: Vec<(Order, Step)>,
    /// Chooses the faults. Without it, no call fails.
    random: Option<Random>,
    faults: BTreeMap<Fault, usize>,
}

impl Provider {
    pub(super) async fn start() -> Self {
        let shared = Arc::default();
        let app = Router::new()
            .route("/", post(receive))
            .with_state(Arc::clone(&shared));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let mut server = JoinSet::new();
        server.spawn(axum::serve(listener, app).into_future());
        Self {
            url,
            shared,
            _server: server,
        }
    }

    pub(super) fn fail_at_random(&self, random: Random) {
        self.shared.books.lock().random = Some(random);
    }

    /// Books the charges of this replica, but delays their answers.
    pub(super) fn hold_charges_of(&self, replica: &str) {
        self.shared.held.send_replace(Some(replica.to_owned()));
    }

    pub(super) fn answer_held_charges(&self) {
        self.shared.held.send_replace(None);
    }

    pub(super) fn calls(&self) -> Vec<Call> {
        self.shared.books.lock().calls.clone()
    }

    pub(super) fn call_count(&self) -> usize {
        self.shared.books.lock().calls.len()
    }

    pub(super) fn calls_of(&self, replica: &str) -> Vec<Call> {
        let mut calls = self.calls();
        calls.retain(|call| call.replica == replica);
        calls
    }

    pub(super) fn effects(&self) -> Vec<(Order, Step)> {
        self.shared.books.lock().effects.clone()
    }

    /// How often each fault has happened.
    pub(super) fn faults(&self) -> BTreeMap<Fault, usize> {
        self.shared.books.lock().faults.clone()
    }
}

/// Answers whether the step is accepted.
async fn receive(
    State(shared): State<Arc<Shared>>,
    Json(call): Json<Call>,
) -> Result<Json<bool>, StatusCode> {
    /// Makes it likely that a kill interrupts a call.
    const LATENCY: Duration = Duration::from_millis(100);

    let fault = shared.books.lock().receive(&call);
    match fault {
        Some(Fault::Rejection) => return Err(REJECTED),
        Some(Fault::ErrorBeforeEffect) => return Err(StatusCode::INTERNAL_SERVER_ERROR),
        Some(Fault::TimeoutBeforeEffect) => return pending().await,
        _ => {}
    }
    let is_accepted = shared.books.lock().book(&call);
    sleep(LATENCY).await;
    if call.step == Step::Charge {
        let mut held = shared.held.subscribe();
        let answered = held.wait_for(|held| held.as_ref() != Some(&call.replica));
        answered.await.unwrap();
    }
    match fault {
        Some(Fault::ErrorAfterEffect) => Err(StatusCode::INTERNAL_SERVER_ERROR),
        Some(Fault::TimeoutAfterEffect) => pending().await,
        _ => Ok(Json(is_accepted)),
    }
}

impl Books {
    fn receive(&mut self, call: &Call) -> Option<Fault> {
        self.calls.push(call.clone());
        let fault = *FAULTS.get(self.random.as_mut()?.below(25))?;
        *self.faults.entry(fault).or_default() += 1;
        Some(fault)
    }

    /// Only the first call with a key has an effect.
    fn book(&mut self, call: &Call) -> bool {
        *self.answers.entry(call.key.clone()).or_insert_with(|| {
            let is_accepted = !matches!(
                (call.step, call.order.outcome()),
                (Step::Charge, Outcome::NotPaid) | (Step::Ship, Outcome::Refunded)
            );
            if is_accepted {
                self.effects.push((call.order, call.step));
            }
            is_accepted
        })
    }
}
