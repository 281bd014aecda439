//! The effects that have really happened, and the promises about them.

use std::time::Duration;

use serde::Deserialize;
use tokio::time::Instant;

pub(crate) const WEEK: Duration = Duration::from_hours(7 * 24);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub(crate) enum Action {
    Order,
    Charge,
    ChargeElsewhere,
    /// One of the two parts of a charge.
    Instalment,
    Ship,
    Refund,
}

impl Action {
    /// Returns the action of the step with this name.
    pub(crate) fn named(name: &str) -> Self {
        serde_json::from_value(name.into()).unwrap()
    }

    /// A refund must never be skipped.
    pub(crate) fn may_be_skipped(self) -> bool {
        matches!(self, Self::Charge | Self::ChargeElsewhere | Self::Ship)
    }
}

/// All that happens under the key until its record expires or is forgotten.
#[derive(Default)]
struct Purchase {
    first_effect: Option<Instant>,
    actions: Vec<Action>,
    /// What the customer has paid, less refunds and goods.
    balance: i64,
}

impl Purchase {
    fn count(&self, action: Action) -> usize {
        self.actions.iter().filter(|done| **done == action).count()
    }

    fn violation(&self) -> Option<&'static str> {
        let charges = self.count(Action::Charge) + self.count(Action::ChargeElsewhere);
        if charges > 1 || self.count(Action::Instalment) > 2 {
            Some("charged twice")
        } else if self.count(Action::Ship) > 1 {
            Some("shipped twice")
        } else if self.balance < 0 && self.count(Action::Ship) > 0 {
            Some("shipped unpaid")
        } else if self.balance < 0 {
            Some("refunded more than was paid")
        } else if self.count(Action::Order) > 1 {
            Some("ordered twice")
        } else {
            None
        }
    }
}

/// Purchases are numbered from 1.
pub(crate) struct Ledger(Vec<Purchase>);

impl Ledger {
    pub(crate) fn new() -> Self {
        Self(vec![Purchase::default()])
    }

    pub(crate) fn current_purchase(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn begin_purchase(&mut self) {
        self.0.push(Purchase::default());
    }

    /// If a record expires too early, the next request still belongs to the same purchase.
    pub(crate) fn may_expire(&self) -> bool {
        let first_effect = self.0.last().unwrap().first_effect;
        first_effect.is_none_or(|time| time.elapsed() >= WEEK)
    }

    /// The balance of the current purchase.
    pub(crate) fn balance(&self) -> i64 {
        self.0.last().unwrap().balance
    }

    pub(crate) fn book(&mut self, purchase: usize, action: Action, amount: i64, time: Instant) {
        let purchase = &mut self.0[purchase - 1];
        purchase.first_effect.get_or_insert(time);
        purchase.actions.push(action);
        purchase.balance += match action {
            Action::Order => 0,
            Action::Ship | Action::Refund => -amount,
            _ => amount,
        };
    }

    /// `is_listed` tells whether an operator can see the current purchase.
    pub(crate) fn check(&self, is_listed: bool) -> Result<(), &'static str> {
        for (purchase, number) in self.0.iter().zip(1..) {
            if let Some(violation) = purchase.violation() {
                return Err(violation);
            }
            if purchase.balance > 0 && !(is_listed && number == self.current_purchase()) {
                return Err("charged, but neither finished nor listed");
            }
        }
        Ok(())
    }
}
