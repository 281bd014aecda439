//! A payment that the customer may make at any time, and the workflow that waits for it.

use std::{io, time::Duration};

use idempotent_runtime::workflow::{CallSafety, PaymentOutcome, PaymentStatus, StepError, Wait};
use serde::{Deserialize, Serialize};

use super::{
    checkout::{NOT_PAID, REFUNDED, SHIP_WITHIN, SHIPPED},
    script::{Attempt, Outcome},
};
use crate::provider::{Order, Provider, is_refused, order};

/// How long the customer has to pay.
pub const EXPIRY: Duration = Duration::from_mins(30);

/// The history of an order that has shipped.
pub const PAID_AND_SHIPPED: &str = "reserve, pay, ship";
/// The history of an order whose shipment was skipped.
pub const PAID_AND_REFUNDED: &str = "reserve, pay, refund";
/// The history of an order that the customer has abandoned.
pub const CANCELLED_AND_RELEASED: &str = "reserve, cancel, release";

/// The result of a wait.
#[derive(Serialize, Deserialize)]
pub enum Payment {
    /// The customer has paid.
    Paid,
    /// The customer can no longer pay.
    Cancelled,
    /// The payment is still open after the expiry.
    Abandoned,
}

impl Provider {
    /// The customer tries to `pay` or to begin a `debit`. Or the bank lets a debit `bounce`, or
    /// decides to `decline` the card.
    pub async fn customer(&self, action: &str, number: &str) {
        if self.status(number) != PaymentStatus::Closed {
            self.send(action, None, &order(number)).await.unwrap();
        }
    }

    fn status(&self, number: &str) -> PaymentStatus {
        let history = self.history(number);
        let last = history.rsplit(", ").find_map(|effect| match effect {
            "pay" => Some(PaymentStatus::Paid),
            "debit" => Some(PaymentStatus::Processing),
            "bounce" => Some(PaymentStatus::Open),
            "decline" => Some(PaymentStatus::CancelNow),
            "cancel" => Some(PaymentStatus::Closed),
            _ => None,
        });
        last.unwrap_or(PaymentStatus::Open)
    }

    /// Reads the status, and then passes the point `check`. So a read that waits there has an old
    /// answer.
    async fn read(&self, order: &Order) -> io::Result<PaymentStatus> {
        let status = self.status(&order.number);
        self.pass("check", order).await?;
        Ok(status)
    }

    /// Like [`read`](Self::read). A late check passes the point `late` before the point `check`.
    async fn check(&self, order: &Order, is_late: bool) -> io::Result<Option<Payment>> {
        let status = self.status(&order.number);
        if is_late {
            self.pass("late", order).await?;
        }
        self.pass("check", order).await?;
        Ok(match status {
            PaymentStatus::Paid => Some(Payment::Paid),
            PaymentStatus::Closed => Some(Payment::Cancelled),
            PaymentStatus::Processing => None,
            _ => is_late.then_some(Payment::Abandoned),
        })
    }

    /// Passes the point `cancelling`, and then cancels the payment if it is open.
    async fn cancel(&self, key: String, order: &Order) -> io::Result<()> {
        self.pass("cancelling", order).await?;
        if let PaymentStatus::Open | PaymentStatus::CancelNow = self.status(&order.number) {
            self.send("cancel", Some(key), order).await?;
        }
        Ok(())
    }
}

impl Attempt<'_> {
    /// Waits until the payment has succeeded, is cancelled, or is still open after the expiry.
    pub fn payment(&mut self, expiry: Duration) -> Wait<'_, Payment, io::Error> {
        let (provider, order) = (self.provider, self.order);
        let check = move |is_late| provider.check(order, is_late);
        self.steps.wait("payment", order, expiry, check)
    }

    /// Passes the point `paid`. Refunds the payment if the shipment is skipped.
    pub async fn ship_or_refund(&mut self) -> Outcome {
        self.provider.pass("paid", self.order).await?;
        let shipment = self.call("ship").no_effect_if(is_refused);
        if shipment.skip_after(SHIP_WITHIN).await?.is_ok() {
            return Ok(SHIPPED);
        }
        self.call("refund").await?;
        Ok(REFUNDED)
    }

    async fn cancel(&mut self) -> Result<(), StepError> {
        let (provider, order) = (self.provider, self.order);
        let cancel = move |key| provider.cancel(key, order);
        self.steps
            .call("cancel", order, CallSafety::SafeToRepeat, cancel)
            .await
    }
}

/// The script of the tests of `wait_for_payment`.
pub async fn ship_if_paid(mut attempt: Attempt<'_>, expiry: Duration) -> Outcome {
    let (provider, order) = (attempt.provider, attempt.order);
    attempt.call("reserve").await?;
    let read = || provider.read(order);
    let cancel = |key| provider.cancel(key, order);
    let payment = attempt
        .steps
        .wait_for_payment("payment", order, expiry, read, cancel);
    if payment.await? == PaymentOutcome::Closed {
        attempt.call("release").await?;
        return Ok(NOT_PAID);
    }
    let shipment = attempt.call("ship").no_effect_if(is_refused);
    if shipment.skip_if_cancelled().await?.is_ok() {
        return Ok(SHIPPED);
    }
    attempt.call("refund").await?;
    Ok(REFUNDED)
}

/// The script of most tests of `wait`. Each attempt passes the point `start`.
pub async fn checkout(mut attempt: Attempt<'_>, mut expiry: Duration) -> Outcome {
    attempt.provider.pass("start", attempt.order).await?;
    attempt.call("reserve").await?;
    loop {
        match attempt.payment(expiry).await? {
            Payment::Paid => return attempt.ship_or_refund().await,
            Payment::Cancelled => {
                attempt.call("release").await?;
                return Ok(NOT_PAID);
            }
            Payment::Abandoned => attempt.cancel().await?,
        }
        expiry *= 2;
    }
}

/// The wait is the first step, and it is never late.
pub async fn wait_and_ship(mut attempt: Attempt<'_>) -> Outcome {
    attempt.payment(Duration::MAX).await?;
    attempt.ship_or_refund().await
}
