//! The services that a workflow calls: the payment providers and the warehouse.

use std::{collections::HashMap, sync::Arc, time::Duration};

use idempotent_tests::{history::Log, random::Random};
use tokio::time::Instant;

use crate::ledger::{Action, Ledger};

pub(crate) const DAY: Duration = Duration::from_hours(24);

/// What a provider does with idempotency keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keys {
    /// The day counts from the first request with the key, even a failed one.
    KeptForADay,
    KeptForEver,
    /// Like `KeptForEver`, but a 500 is repeated too.
    KeptWithErrors,
    Ignored,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answer {
    Done,
    Declined,
    /// A 500 without an effect.
    Error,
}

pub(crate) struct Call {
    pub(crate) purchase: usize,
    pub(crate) action: Action,
    pub(crate) amount: i64,
    pub(crate) key: String,
    pub(crate) arrival: Instant,
}

pub(crate) struct Providers {
    pub(crate) ledger: Ledger,
    payments: Keys,
    warehouse: Keys,
    /// The time of the first request with each key, and the last answer.
    answers: HashMap<String, (Instant, Answer)>,
    /// Keys are random, so the log shows their positions in this list.
    seen_keys: Vec<String>,
    keys_with_effect: Vec<String>,
    /// The keys of steps that an operator has decided to have had no effect.
    pub(crate) retired_keys: Vec<String>,
    /// The chance of a 500, in percent.
    pub(crate) error_percent: u64,
    late_calls: Vec<Call>,
    random: Random,
    log: Arc<Log>,
}

impl Providers {
    pub(crate) fn new(mut random: Random, log: Arc<Log>) -> Self {
        let [payments, warehouse] = [(); 2].map(|()| match random.below(8) {
            0 => Keys::KeptForEver,
            1 => Keys::KeptWithErrors,
            2 => Keys::Ignored,
            _ => Keys::KeptForADay,
        });
        log.write(format_args!(
            "keys of payments: {payments:?}, keys of the warehouse: {warehouse:?}"
        ));
        Self {
            ledger: Ledger::new(),
            payments,
            warehouse,
            answers: HashMap::new(),
            seen_keys: Vec::new(),
            keys_with_effect: Vec::new(),
            retired_keys: Vec::new(),
            error_percent: 7,
            late_calls: Vec::new(),
            random,
            log,
        }
    }

    pub(crate) fn keys(&self, action: Action) -> Keys {
        match action {
            _ if action.is_safe_to_repeat() => Keys::Ignored,
            Action::Order | Action::Ship => self.warehouse,
            _ => self.payments,
        }
    }

    /// An operator can ask this even after the provider has forgotten the key.
    pub(crate) fn had_effect(&self, key: &str) -> bool {
        self.keys_with_effect.iter().any(|done| done == key)
    }

    /// The time until the newest key is a day old.
    pub(crate) fn until_key_expires(&self) -> Duration {
        let newest = self.answers.values().map(|(first, _)| *first).max();
        newest.map_or(DAY, |first| DAY.saturating_sub(first.elapsed()))
    }

    pub(crate) fn delay(&mut self, call: Call) {
        self.late_calls.push(call);
        self.late_calls.sort_by_key(|call| call.arrival);
    }

    /// Handles each late call as of its arrival, even if the clock has jumped past that time.
    pub(crate) fn receive_late_calls(&mut self) {
        let has_arrived = |call: &Call| call.arrival <= Instant::now();
        while self.late_calls.first().is_some_and(has_arrived) {
            let call = self.late_calls.remove(0);
            let effects = self.keys_with_effect.len();
            self.receive(&call);
            if self.keys_with_effect.len() > effects {
                self.log.write("this call takes effect late");
            }
        }
    }

    pub(crate) fn receive(&mut self, call: &Call) -> Answer {
        // A new step with an old key would expect the provider to remember it for another day.
        if self.retired_keys.contains(&call.key) {
            self.log
                .report("a provider key is used again after the decision \"no effect\"");
        }
        let keys = self.keys(call.action);
        let known = self.answers.get(&call.key).copied();
        let known = known.filter(|(first, _)| match keys {
            Keys::KeptForADay => call.arrival < *first + DAY,
            Keys::KeptForEver | Keys::KeptWithErrors => true,
            Keys::Ignored => false,
        });
        if let Some((_, answer)) = known
            && (answer != Answer::Error || keys == Keys::KeptWithErrors)
        {
            self.report(call, "repeats its answer to");
            return answer;
        }
        let may_decline = matches!(
            call.action,
            Action::Charge | Action::ChargeElsewhere | Action::Ship
        );
        let answer = if self.random.percent(self.error_percent) {
            self.report(call, "answers 500 to");
            Answer::Error
        } else if may_decline && self.random.percent(20) {
            self.report(call, "has declined");
            Answer::Declined
        } else {
            self.report(call, "books");
            self.ledger
                .book(call.purchase, call.action, call.amount, call.arrival);
            self.keys_with_effect.push(call.key.clone());
            Answer::Done
        };
        let first = known.map_or(call.arrival, |(first, _)| first);
        self.answers.insert(call.key.clone(), (first, answer));
        answer
    }

    fn report(&mut self, call: &Call, verb: &str) {
        if !self.seen_keys.contains(&call.key) {
            self.seen_keys.push(call.key.clone());
        }
        let key = self.seen_keys.iter().position(|key| *key == call.key);
        self.log.write(format_args!(
            "provider {verb} {:?} in purchase {}: amount {}, key {}",
            call.action,
            call.purchase,
            call.amount,
            key.unwrap(),
        ));
    }
}
