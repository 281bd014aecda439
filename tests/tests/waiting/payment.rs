//! A payment that the customer may make at any time, and the workflow that waits for it.

use std::{io, time::Duration};

use futures_util::future::BoxFuture;
use idempotent_runtime::{KeyLifetime, StepError, Wait};
use serde::{Deserialize, Serialize};

use crate::{
    checkout::{Attempt, NOT_PAID, Order, Outcome, REFUNDED, SHIP_WITHIN, SHIPPED},
    provider::{Provider, is_refused},
};

pub(crate) const PATIENCE: Duration = Duration::from_mins(30);

pub(crate) const PAID_AND_SHIPPED: &str = "reserve, pay, ship";
pub(crate) const PAID_AND_REFUNDED: &str = "reserve, pay, refund";
pub(crate) const CANCELLED_AND_RELEASED: &str = "reserve, cancel, release";

/// The result of a wait.
#[derive(Serialize, Deserialize)]
pub(crate) enum Payment {
    Paid,
    Cancelled,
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

pub(crate) fn order(number: &str) -> Order {
    Order {
        number: number.into(),
        amount: 5,
    }
}

impl Provider {
    /// The effects of an order without their amounts, such as `reserve, pay, ship`.
    pub(crate) fn history(&self, number: &str) -> String {
        self.effects(number).replace(" 5", "")
    }

    /// The customer tries to `pay` or to begin a `debit`, or the bank lets a debit `bounce`.
    pub(crate) async fn customer(&self, action: &str, number: &str) {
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
    pub(crate) fn payment(&mut self, patience: Duration) -> Wait<'_, Payment, io::Error> {
        let (provider, order) = (self.provider, self.order);
        let check = move |is_late| provider.check(order, is_late);
        self.steps.wait("payment", patience, check)
    }

    /// Passes the point `paid`. Refunds the payment if the shipment is skipped.
    pub(crate) async fn ship_or_refund(&mut self) -> Outcome {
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

/// The program of most tests. Each attempt passes the point `start`.
pub(crate) fn checkout(mut attempt: Attempt<'_>, mut patience: Duration) -> BoxFuture<'_, Outcome> {
    Box::pin(async move {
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
    })
}

/// The wait is the first step, and it is never late.
pub(crate) fn wait_and_ship(mut attempt: Attempt<'_>) -> BoxFuture<'_, Outcome> {
    Box::pin(async move {
        attempt.payment(Duration::MAX).await?;
        attempt.ship_or_refund().await
    })
}
