//! A payment that the customer may make at any time, and the workflow that waits for it.

use std::{io, time::Duration};

use idempotent_runtime::{KeyLifetime, StepError, workflow::Wait};
use serde::{Deserialize, Serialize};

use super::{
    checkout::{NOT_PAID, REFUNDED, SHIP_WITHIN, SHIPPED},
    script::{Attempt, Outcome},
};
use crate::provider::{Order, Provider, is_refused, order};

/// How long the customer has to pay.
pub const PATIENCE: Duration = Duration::from_mins(30);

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
    /// The payment is still open after the patience.
    Abandoned,
}

#[derive(PartialEq, Eq)]
enum Status {
    Open,
    /// A debit takes days, and cannot be cancelled.
    Processing,
    Succeeded,
    Cancelled,
}

impl Provider {
    /// The customer tries to `pay` or to begin a `debit`, or the bank lets a debit `bounce`.
    pub async fn customer(&self, action: &str, number: &str) {
        if self.status(number) != Status::Cancelled {
            self.send(action, None, &order(number)).await.unwrap();
        }
    }

    fn status(&self, number: &str) -> Status {
        let history = self.history(number);
        let last = history.rsplit(", ").find_map(|effect| match effect {
            "pay" => Some(Status::Succeeded),
            "debit" => Some(Status::Processing),
            "bounce" => Some(Status::Open),
            "cancel" => Some(Status::Cancelled),
            _ => None,
        });
        last.unwrap_or(Status::Open)
    }

    /// Reads the status, and then passes the point `check`. So a check that waits there has an old
    /// answer. A late check passes the point `late` first.
    async fn check(&self, order: &Order, is_late: bool) -> io::Result<Option<Payment>> {
        let status = self.status(&order.number);
        if is_late {
            self.pass("late", order).await?;
        }
        self.pass("check", order).await?;
        Ok(match status {
            Status::Succeeded => Some(Payment::Paid),
            Status::Cancelled => Some(Payment::Cancelled),
            Status::Processing => None,
            Status::Open => is_late.then_some(Payment::Abandoned),
        })
    }

    /// Passes the point `cancelling`, and then cancels the payment if it is open.
    async fn cancel(&self, order: &Order) -> io::Result<()> {
        self.pass("cancelling", order).await?;
        if self.status(&order.number) == Status::Open {
            self.send("cancel", None, order).await?;
        }
        Ok(())
    }
}

impl Attempt<'_> {
    /// Waits until the payment has succeeded, is cancelled, or is still open after the patience.
    pub fn payment(&mut self, patience: Duration) -> Wait<'_, Payment, io::Error> {
        let (provider, order) = (self.provider, self.order);
        let check = move |is_late| provider.check(order, is_late);
        self.steps.wait("payment", patience, check)
    }

    /// Passes the point `paid`. Refunds the payment if the shipment is skipped.
    pub async fn ship_or_refund(&mut self) -> Outcome {
        self.provider.pass("paid", self.order).await?;
        let shipment = self.call("ship").no_effect_if(is_refused);
        if shipment.skip_after(SHIP_WITHIN).await?.is_some() {
            return Ok(SHIPPED);
        }
        self.call("refund").await?;
        Ok(REFUNDED)
    }

    async fn cancel(&mut self) -> Result<(), StepError> {
        let (provider, order) = (self.provider, self.order);
        let cancel = move |_key| provider.cancel(order);
        self.steps
            .call("cancel", order, KeyLifetime::NotNeeded, cancel)
            .await
    }
}

/// The script of most tests of waits. Each attempt passes the point `start`.
pub async fn checkout(mut attempt: Attempt<'_>, mut patience: Duration) -> Outcome {
    attempt.provider.pass("start", attempt.order).await?;
    attempt.call("reserve").await?;
    loop {
        match attempt.payment(patience).await? {
            Payment::Paid => return attempt.ship_or_refund().await,
            Payment::Cancelled => {
                attempt.call("release").await?;
                return Ok(NOT_PAID);
            }
            Payment::Abandoned => attempt.cancel().await?,
        }
        patience *= 2;
    }
}

/// The wait is the first step, and it is never late.
pub async fn wait_and_ship(mut attempt: Attempt<'_>) -> Outcome {
    attempt.payment(Duration::MAX).await?;
    attempt.ship_or_refund().await
}
