//! The effects that have really happened, and the promises about them.

use std::time::Duration;

use serde::Deserialize;
use tokio::time::Instant;

pub(crate) const WEEK: Duration = Duration::from_hours(7 * 24);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub(crate) enum Action {
    Order,
    /// Reserves the stock, and creates a payment that the customer can pay.
    Checkout,
    /// Does nothing unless the payment is open.
    Cancel,
    /// Releases the stock.
    Release,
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

    pub(crate) fn is_safe_to_repeat(self) -> bool {
        matches!(self, Self::Cancel | Self::Release)
    }
}

/// What the provider knows of the payment of a checkout.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PaymentStatus {
    Open,
    /// A debit, which cannot be cancelled. If it fails, the payment is open again.
    Processing,
    Paid,
    Cancelled,
}

/// All that happens under the key until its record expires or is forgotten.
#[derive(Default)]
struct Purchase {
    first_effect: Option<Instant>,
    actions: Vec<Action>,
    /// What the customer has paid, less refunds and goods.
    balance: i64,
    /// Only a checkout has a payment and a price.
    payment: Option<PaymentStatus>,
    price: i64,
}

impl Purchase {
    fn count(&self, action: Action) -> usize {
        self.actions.iter().filter(|done| **done == action).count()
    }

    fn can_be_paid(&self) -> bool {
        matches!(
            self.payment,
            Some(PaymentStatus::Open | PaymentStatus::Processing)
        )
    }

    fn has_reserved_stock(&self) -> bool {
        self.payment.is_some() && self.count(Action::Ship) + self.count(Action::Release) == 0
    }

    fn violation(&self) -> Option<&'static str> {
        let charges = self.count(Action::Charge) + self.count(Action::ChargeElsewhere);
        let is_released = self.count(Action::Release) > 0;
        if charges > 1 || self.count(Action::Instalment) > 2 {
            Some("charged twice")
        } else if self.count(Action::Ship) > 1 {
            Some("shipped twice")
        } else if self.balance < 0 && self.count(Action::Ship) > 0 {
            Some("shipped unpaid")
        } else if self.balance < 0 {
            Some("refunded more than was paid")
        } else if self.count(Action::Order) + self.count(Action::Checkout) > 1 {
            Some("ordered twice")
        } else if is_released && self.can_be_paid() {
            Some("released while the customer can pay")
        } else if is_released && (self.balance > 0 || self.count(Action::Ship) > 0) {
            Some("paid, but released")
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

    /// The payment of the current purchase.
    pub(crate) fn payment(&self) -> Option<PaymentStatus> {
        self.0.last().unwrap().payment
    }

    pub(crate) fn set_payment(&mut self, status: PaymentStatus) {
        let purchase = self.0.last_mut().unwrap();
        purchase.payment = Some(status);
        let (number, price) = (self.0.len(), self.0.last().unwrap().price);
        if status == PaymentStatus::Paid {
            self.book(number, Action::Charge, price, Instant::now());
        }
    }

    pub(crate) fn has_reserved_stock(&self, purchase: usize) -> bool {
        self.0[purchase - 1].has_reserved_stock()
    }

    pub(crate) fn book(&mut self, purchase: usize, action: Action, amount: i64, time: Instant) {
        let purchase = &mut self.0[purchase - 1];
        purchase.first_effect.get_or_insert(time);
        purchase.actions.push(action);
        match action {
            Action::Checkout => {
                purchase.payment = Some(PaymentStatus::Open);
                purchase.price = amount;
            }
            Action::Cancel if purchase.payment == Some(PaymentStatus::Open) => {
                purchase.payment = Some(PaymentStatus::Cancelled);
            }
            Action::Order | Action::Cancel | Action::Release => {}
            Action::Ship | Action::Refund => purchase.balance -= amount,
            _ => purchase.balance += amount,
        }
    }

    /// `is_listed` tells whether an operator can see the current purchase.
    pub(crate) fn check(&self, is_listed: bool) -> Result<(), &'static str> {
        for (purchase, number) in self.0.iter().zip(1..) {
            if let Some(violation) = purchase.violation() {
                return Err(violation);
            }
            if is_listed && number == self.current_purchase() {
                continue;
            }
            if purchase.balance > 0 {
                return Err("charged, but neither finished nor listed");
            }
            if purchase.has_reserved_stock() {
                return Err("reserved, but neither finished nor listed");
            }
        }
        Ok(())
    }
}
