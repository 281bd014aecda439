//! A collection is one round of getting an invoice paid. It has a row and this workflow, and stays open
//! until its payment, if it has one, reads paid or closed. Only then can the invoice get another
//! collection.

use std::time::Duration;

use idempotent_runtime::{
    BoxError,
    workflow::{
        CallSafety::SafeToRepeat, PaymentOutcome, PaymentStatus, StepError, Steps, Workflow,
    },
};
use serde::{Deserialize, Serialize};

use super::Billing;
use crate::stripe::{
    Confirmation, Creation, Decline, NewIntent, PaymentMethod, Purpose, Status, Stripe, StripeError,
};

/// Stripe may still complete a confirmation that it has answered with a 5xx. So a payment that
/// reads unconfirmed is cancelled only after this time.
const PAYMENT_EXPIRY: Duration = Duration::from_hours(1);

/// The job gives up on an invoice after this number of declines. Clicks do not count here:
/// `blocked_cards` in `schema.sql` limits them.
const MAX_DECLINES: u32 = 5;
const DELAY_AFTER_FIRST_DECLINE: Duration = Duration::from_hours(1);
const DELAY_AFTER_DECLINE: Duration = Duration::from_hours(72);
/// The delay doubles with each failed collection.
const MIN_DELAY_AFTER_FAILURE: Duration = Duration::from_mins(15);
/// With `PAYMENT_EXPIRY`, this charges an invoice within two hours after a fault of Stripe.
const MAX_DELAY_AFTER_FAILURE: Duration = Duration::from_mins(30);
/// An invalid request, such as one with a deleted card, stays invalid until a person acts.
const MAX_DELAY_AFTER_INVALID: Duration = Duration::from_hours(24);

/// A failed collection ends its workflow, so no alert of the library sees it. This counter has the
/// failed collections of an invoice that follow the tolerated ones. `README.md` has its alert.
pub(super) const REPEATED_FAILURES: &str = "billing.repeated_failures";
const TOLERATED_FAILURES: u32 = 2;
/// Counts the declines after which the job gives up. `README.md` has its alert.
pub(super) const GIVEN_UP: &str = "billing.given_up";

#[derive(Serialize, Deserialize)]
pub(crate) struct Collection {
    pub(crate) id: i64,
    pub(crate) invoice: i64,
    pub(crate) cents: i64,
    pub(crate) card: PaymentMethod,
    /// True if the customer's "pay now" has caused this collection.
    pub(crate) is_click: bool,
    /// Both numbers count only the collections of this invoice with the same `is_click`.
    pub(crate) earlier_declines: u32,
    pub(crate) earlier_failures: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) enum CollectionOutcome {
    Paid,
    /// The bank has declined the card, or asks for 3-D Secure.
    Declined(Decline),
    /// Nothing was charged, for another reason. This does not count towards giving up.
    Failed,
}

impl Workflow for Collection {
    // Any change of the steps, the input or the results needs a new name.
    const NAME: &str = "collection";
    type State = Billing;
    type Response = ();

    async fn run(self, billing: &Billing, steps: &mut Steps) -> Result<(), BoxError> {
        let invoices = &billing.invoices;
        steps.set_reference(format!("invoice {}", self.invoice));
        let creation = self.create_payment(billing, steps).await?;
        let outcome = match self.link(billing, steps, creation.as_ref()).await? {
            Some(intent) => self.charge(billing, steps, &intent).await?,
            None => match creation {
                Some(Creation::Declined(decline)) => {
                    self.unpaid_outcome(billing, steps, Some(decline)).await?
                }
                _ => CollectionOutcome::Failed,
            },
        };

        let gives_up = self.gives_up(outcome);
        if outcome != CollectionOutcome::Paid && !gives_up {
            let delay = self.retry_delay(outcome, creation.as_ref());
            steps
                .call("plan-retry", &self.id, SafeToRepeat, |_| {
                    invoices.plan_retry(self.id, delay)
                })
                // After an operator's Cancel, the job leaves this invoice alone.
                .skip_if_cancelled()
                .await?;
        }
        steps
            .call("close", &(self.id, outcome), SafeToRepeat, |_| {
                invoices.close(self.id, outcome)
            })
            .await?;
        if outcome != CollectionOutcome::Paid {
            tracing::warn!(invoice = self.invoice, ?outcome, "an invoice is not paid");
        }
        if gives_up {
            tracing::warn!(invoice = self.invoice, "billing has given up on an invoice");
            metrics::counter!(GIVEN_UP).increment(1);
        }
        if outcome == CollectionOutcome::Failed && self.earlier_failures >= TOLERATED_FAILURES {
            metrics::counter!(REPEATED_FAILURES).increment(1);
        }
        Ok(())
    }
}

impl Collection {
    /// Returns `None` after an operator's Cancel.
    async fn create_payment(
        &self,
        billing: &Billing,
        steps: &mut Steps,
    ) -> Result<Option<Creation>, StepError> {
        let new = NewIntent {
            cents: self.cents,
            method: &self.card,
            purpose: Purpose::Invoice(self.invoice),
            workflow: steps.id(),
        };
        steps
            .call("create", &new, SafeToRepeat, |_| {
                billing.stripe.create(&new)
            })
            // After an error we have no id, so we never confirm the intent of that try.
            .no_effect_if(|_| true)
            .skip_if_cancelled()
            .await
    }

    /// Returns the intent that the row of this collection has. No other intent is ever confirmed.
    async fn link(
        &self,
        billing: &Billing,
        steps: &mut Steps,
        creation: Option<&Creation>,
    ) -> Result<Option<String>, StepError> {
        let created = match creation {
            Some(Creation::Created(intent)) => Some(intent.as_str()),
            _ => None,
        };
        steps
            .call("link", &(self.id, created), SafeToRepeat, |_| {
                billing.invoices.link(self.id, created)
            })
            .await
    }

    async fn charge(
        &self,
        billing: &Billing,
        steps: &mut Steps,
        intent: &str,
    ) -> Result<CollectionOutcome, StepError> {
        let stripe = &billing.stripe;
        let confirmation = steps
            .call("confirm", intent, SafeToRepeat, |_| {
                stripe.confirm(intent, &self.card)
            })
            .no_effect_if(StripeError::had_no_effect)
            .skip_if_cancelled()
            .await?;
        if confirmation == Some(Confirmation::Pending) {
            // This payment can take hours or days, and must not hold up the other invoices.
            steps
                .call("mark-waiting", &self.id, SafeToRepeat, |_| {
                    billing.invoices.mark_waiting(self.id)
                })
                .await?;
        }
        let decline = match confirmation {
            Some(Confirmation::Declined(decline)) => Some(decline),
            // A card that needs 3-D Secure cannot pay without the customer.
            Some(Confirmation::RequiresAction | Confirmation::TemporaryDecline) => {
                Some(Decline::Soft)
            }
            Some(Confirmation::Pending | Confirmation::Other) | None => None,
        };
        let cancel = |key| async move {
            if decline.is_none() {
                self.store_late_decline(billing, intent).await?;
            }
            stripe.cancel(key, intent).await.map_err(BoxError::from)
        };
        let payment = steps
            .wait_for_payment(
                "payment",
                PAYMENT_EXPIRY,
                || read_status(stripe, intent),
                cancel,
            )
            .await?;
        match payment {
            PaymentOutcome::Paid => Ok(CollectionOutcome::Paid),
            PaymentOutcome::Closed => self.unpaid_outcome(billing, steps, decline).await,
        }
    }

    /// The bank can decline after the confirmation, and a crash can lose a 402. Then only the intent
    /// has the card error, and the cancel would erase it.
    async fn store_late_decline(&self, billing: &Billing, intent: &str) -> Result<(), BoxError> {
        let intent = billing.stripe.read(intent).await?;
        let needs_customer = intent.status == Status::RequiresAction;
        let decline = intent
            .decline()
            .or_else(|| needs_customer.then_some(Decline::Soft));
        billing.invoices.store_decline(self.id, decline).await?;
        Ok(())
    }

    /// If `decline` is `None`, the row can still have a late decline.
    async fn unpaid_outcome(
        &self,
        billing: &Billing,
        steps: &mut Steps,
        decline: Option<Decline>,
    ) -> Result<CollectionOutcome, StepError> {
        let stored = steps
            .call("store-decline", &(self.id, decline), SafeToRepeat, |_| {
                billing.invoices.store_decline(self.id, decline)
            })
            .await?;
        Ok(stored.map_or(CollectionOutcome::Failed, CollectionOutcome::Declined))
    }

    fn gives_up(&self, outcome: CollectionOutcome) -> bool {
        match outcome {
            CollectionOutcome::Declined(Decline::Hard) => true,
            CollectionOutcome::Declined(Decline::Soft) => {
                !self.is_click && self.earlier_declines + 1 >= MAX_DECLINES
            }
            CollectionOutcome::Paid | CollectionOutcome::Failed => false,
        }
    }

    /// Returns `None` if the job must not repeat this collection.
    fn retry_delay(
        &self,
        outcome: CollectionOutcome,
        creation: Option<&Creation>,
    ) -> Option<Duration> {
        match outcome {
            CollectionOutcome::Paid => None,
            CollectionOutcome::Declined(_) if self.is_click => None,
            CollectionOutcome::Declined(_) if self.earlier_declines == 0 => {
                Some(DELAY_AFTER_FIRST_DECLINE)
            }
            CollectionOutcome::Declined(_) => Some(DELAY_AFTER_DECLINE),
            CollectionOutcome::Failed => {
                let max_delay = match creation {
                    Some(Creation::Invalid) => MAX_DELAY_AFTER_INVALID,
                    _ => MAX_DELAY_AFTER_FAILURE,
                };
                let factor = 2_u32.saturating_pow(self.earlier_failures);
                Some((MIN_DELAY_AFTER_FAILURE * factor).min(max_delay))
            }
        }
    }
}

async fn read_status(stripe: &Stripe, intent: &str) -> Result<PaymentStatus, StripeError> {
    Ok(match stripe.read(intent).await?.status {
        Status::Succeeded => PaymentStatus::Paid,
        Status::Canceled => PaymentStatus::Closed,
        Status::Processing => PaymentStatus::Processing,
        Status::RequiresConfirmation => PaymentStatus::Open,
        // No customer is here to pass 3-D Secure, or to give another card.
        Status::RequiresAction | Status::RequiresPaymentMethod | Status::RequiresCapture => {
            PaymentStatus::CancelNow
        }
    })
}
