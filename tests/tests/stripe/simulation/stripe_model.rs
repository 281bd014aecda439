//! A model of Stripe on Tokio's clock: its latency, its rate limits, its keys and its intents.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::{
    stripe::{Request, StripeError, Transport},
    world::Call,
};

const LATENCY: Duration = Duration::from_millis(400);
const REQUESTS_PER_SECOND: usize = 100;
const REQUESTS_PER_SECOND_AND_ENDPOINT: usize = 25;

pub(super) const GOOD_CARD: &str = "pm_good";
pub(super) const DECLINED_CARD: &str = "pm_declined";
/// Stripe rejects the creation of an intent with this card.
pub(super) const UNKNOWN_CARD: &str = "pm_unknown";
/// A payment with this card stays processing.
pub(super) const SLOW_CARD: &str = "pm_slow";
/// Stripe answers 400 to a confirmation with this card.
pub(super) const UNUSABLE_CARD: &str = "pm_unusable";

#[derive(Debug, Clone, Copy)]
pub(super) enum Fault {
    /// The request gets this status before anybody looks at its key.
    Rejected(u16),
    /// A confirmation gets this status and code, and its payment fails.
    PaymentFails(u16, &'static str),
    Stored500WithEffect,
    Stored500WithoutEffect,
    /// A confirmation gets a 500, and succeeds after this time unless the intent is cancelled.
    /// Until then, the intent reads unconfirmed, and another confirmation gets a 400.
    CompletedAfter(Duration),
}

/// The body of a 200, or another status.
type Answer = Result<Value, u16>;

#[derive(Clone, Default)]
pub(super) struct StripeModel(Arc<Mutex<Account>>);

#[derive(Default)]
struct Account {
    intents: Vec<Intent>,
    answers: HashMap<String, Answer>,
    faults: Vec<(Call, Fault)>,
    /// The requests of the last second.
    recent: VecDeque<(Instant, Call)>,
    traffic: Traffic,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Traffic {
    pub(super) requests: usize,
    pub(super) over_limit: usize,
    pub(super) busiest_second: usize,
}

struct Intent {
    invoice: Option<usize>,
    card: String,
    status: &'static str,
    succeeds_at: Option<Instant>,
    error: Value,
}

impl Intent {
    fn status(&self) -> &'static str {
        let has_succeeded = self.succeeds_at.is_some_and(|at| at <= Instant::now());
        if has_succeeded {
            "succeeded"
        } else {
            self.status
        }
    }
}

impl StripeModel {
    /// From now on, each request of such a kind has its fault.
    pub(super) fn set_faults(&self, faults: &[(Call, Fault)]) {
        self.0.lock().faults = faults.to_vec();
    }

    /// Ends the processing of the newest intent, with this `last_payment_error`.
    pub(super) fn end_processing(&self, status: &'static str, error: Value) {
        let mut account = self.0.lock();
        let intent = account.intents.last_mut().unwrap();
        assert_eq!(intent.status, "processing");
        intent.status = status;
        intent.error = error;
    }

    pub(super) fn traffic(&self) -> Traffic {
        self.0.lock().traffic
    }

    /// How many payments of each invoice have succeeded, or still can.
    pub(super) fn charges(&self, invoices: usize) -> Vec<usize> {
        let mut charges = vec![0; invoices];
        for intent in &self.0.lock().intents {
            if let (Some(invoice), Some(_)) = (intent.invoice, intent.succeeds_at) {
                charges[invoice] += 1;
            }
        }
        charges
    }

    pub(super) fn status(&self, intent: &str) -> &'static str {
        self.0.lock().intents[intent.parse::<usize>().unwrap()].status()
    }
}

#[async_trait]
impl Transport for StripeModel {
    async fn send(&self, request: Request) -> Result<Value, StripeError> {
        sleep(LATENCY / 2).await;
        let answer = self.0.lock().answer(&request);
        let answer = answer.map_err(|status| self.0.lock().error(status));
        sleep(LATENCY / 2).await;
        answer
    }
}

impl Account {
    fn answer(&mut self, request: &Request) -> Answer {
        let (call, id) = match request.path.split('/').collect::<Vec<_>>()[..] {
            [_, id, "confirm"] => (Call::Confirm, id.parse().unwrap()),
            [_, id, "cancel"] => (Call::Cancel, id.parse().unwrap()),
            [_, id] => (Call::Read, id.parse().unwrap()),
            _ => (Call::Create, self.intents.len()),
        };
        self.limit_rate(call)?;
        let fault = self.faults.iter().find(|(of, _)| *of == call);
        let stored = request.key.as_ref().and_then(|key| self.answers.get(key));
        let answer = match (fault.map(|&(_, fault)| fault), stored) {
            (Some(Fault::Rejected(status)), _) => return Err(status),
            (_, Some(stored)) => return stored.clone(),
            (Some(Fault::PaymentFails(status, _)), _) => {
                self.intents[id].status = "requires_payment_method";
                Err(status)
            }
            (Some(Fault::Stored500WithoutEffect), _) => Err(500),
            (Some(Fault::Stored500WithEffect), _) => {
                drop(self.run(call, id, request));
                Err(500)
            }
            (Some(Fault::CompletedAfter(delay)), _) if self.intents[id].succeeds_at.is_none() => {
                self.intents[id].succeeds_at = Some(Instant::now() + delay);
                Err(500)
            }
            _ => self.run(call, id, request),
        };
        if let Some(key) = &request.key {
            self.answers.insert(key.clone(), answer.clone());
        }
        answer
    }

    fn error(&self, status: u16) -> StripeError {
        let code = self.faults.iter().find_map(|&(_, fault)| match fault {
            Fault::PaymentFails(own, code) if own == status => Some(code),
            _ => None,
        });
        let code = code.unwrap_or("simulated").to_owned();
        StripeError::Answer {
            status,
            is_card_error: status == 402,
            decline_code: (status == 402).then(|| code.clone()),
            code,
            param: None,
            advice_code: None,
        }
    }

    fn limit_rate(&mut self, call: Call) -> Result<(), u16> {
        self.traffic.requests += 1;
        let is_old = |(time, _): &mut (Instant, Call)| time.elapsed() >= Duration::from_secs(1);
        while self.recent.pop_front_if(is_old).is_some() {}
        let same_endpoint = self.recent.iter().filter(|(_, other)| *other == call);
        if self.recent.len() == REQUESTS_PER_SECOND
            || same_endpoint.count() == REQUESTS_PER_SECOND_AND_ENDPOINT
        {
            self.traffic.over_limit += 1;
            return Err(429);
        }
        self.recent.push_back((Instant::now(), call));
        self.traffic.busiest_second = self.traffic.busiest_second.max(self.recent.len());
        Ok(())
    }

    fn run(&mut self, call: Call, id: usize, request: &Request) -> Answer {
        if call == Call::Create {
            self.create(request)?;
        }
        let intent = &mut self.intents[id];
        match (call, intent.status()) {
            (Call::Create | Call::Read, _) => {}
            (Call::Confirm, "requires_confirmation") if intent.card == DECLINED_CARD => {
                intent.status = "requires_payment_method";
                intent.error = json!({ "type": "card_error" });
                return Err(402);
            }
            (Call::Confirm, _) if intent.card == UNUSABLE_CARD => return Err(400),
            (Call::Confirm, "requires_confirmation") if intent.card == SLOW_CARD => {
                intent.status = "processing";
            }
            (Call::Confirm, "requires_confirmation") if intent.succeeds_at.is_none() => {
                intent.succeeds_at = Some(Instant::now());
            }
            (
                Call::Cancel,
                "requires_action" | "requires_confirmation" | "requires_payment_method",
            ) => {
                intent.status = "canceled";
                intent.error = Value::Null;
                intent.succeeds_at = None;
            }
            _ => return Err(400),
        }
        Ok(
            json!({ "id": id.to_string(), "status": intent.status(), "last_payment_error": intent.error }),
        )
    }

    fn create(&mut self, request: &Request) -> Result<(), u16> {
        let parameter = |name| request.parameters.iter().find(|(own, _)| own == name);
        let card = parameter("payment_method").unwrap().1.clone();
        if card == UNKNOWN_CARD {
            return Err(400);
        }
        self.intents.push(Intent {
            invoice: parameter("metadata[invoice]").map(|(_, id)| id.parse().unwrap()),
            card,
            status: "requires_confirmation",
            succeeds_at: None,
            error: Value::Null,
        });
        Ok(())
    }
}
