//! The steps that take a payment. They end only when Stripe says that the payment has succeeded or
//! is cancelled, because until then the customer can still pay.

use std::time::Duration;

use axum::{Json, http::StatusCode};
use idempotent_runtime::{KeyLifetime, StepError, Steps};
use serde_json::json;

use crate::{
    orders::Order,
    shop::Shop,
    stripe::{NewIntent, PaymentMethod, Status, StripeError},
};

/// A call that could not begin within this time is skipped, and the order ends unpaid.
const MAX_CHARGE_DELAY: Duration = Duration::from_mins(10);
/// The payment is cancelled after this number of confirmations without an effect.
const MAX_CONFIRMATIONS: u32 = 3;

/// Returns the id of the `PaymentIntent` if the customer has paid. After `None`, no money can come.
pub(crate) async fn collect(
    shop: &Shop,
    steps: &mut Steps,
    order: Order,
    method: &PaymentMethod,
) -> Result<Option<String>, StepError> {
    // This call moves no money. At worst, a repeat leaves a second intent that nobody confirms.
    let new = NewIntent::new(order.cents, method, order.id, steps.id());
    let created = steps
        .call("create", &new, KeyLifetime::NotNeeded, |key| {
            shop.stripe.create(key, &new)
        })
        .no_effect_if(StripeError::had_no_effect)
        .skip_after(MAX_CHARGE_DELAY);
    let Some(intent) = created.await?.flatten() else {
        return Ok(None);
    };
    steps
        .transaction("link", async |tx| order.link(tx, &intent).await)
        .await?;

    let payment = Payment {
        shop,
        order,
        intent: &intent,
    };
    let mut status = payment.confirm(steps, method).await?;
    if status == Status::RequiresAction {
        status = payment.authenticate(steps).await?;
    }
    let status = payment.cancel_unless_final(steps, status).await?;
    Ok((status == Status::Succeeded).then_some(intent))
}

/// An intent succeeds at most once, and is cancelled at most once. So these calls are safe to repeat
/// even after Stripe has forgotten their keys.
///
/// Stripe repeats a 500 for as long as it knows the key. Each turn of a loop below is a new step,
/// and so it has a new key.
struct Payment<'a> {
    shop: &'a Shop,
    order: Order,
    intent: &'a str,
}

impl Payment<'_> {
    async fn confirm(
        &self,
        steps: &mut Steps,
        method: &PaymentMethod,
    ) -> Result<Status, StepError> {
        let mut status = Status::RequiresConfirmation;
        for turn in 0..MAX_CONFIRMATIONS {
            let input = (self.intent, method);
            let confirmed = steps
                .call("confirm", &input, KeyLifetime::NotNeeded, |key| {
                    self.shop.stripe.confirm(key, self.intent, method)
                })
                .no_effect_if(StripeError::had_no_effect)
                .skip_after(MAX_CHARGE_DELAY);
            if confirmed.await?.is_none() {
                break;
            }
            status = self.wait_while(steps, status, backoff(turn)).await?;
            if status != Status::RequiresConfirmation {
                break;
            }
        }
        Ok(status)
    }

    /// Waits for 3-D Secure. The new state makes the page show a button for it.
    async fn authenticate(&self, steps: &mut Steps) -> Result<Status, StepError> {
        steps
            .transaction("authenticating", async |tx| {
                self.order.set_state(tx, "authenticating").await
            })
            .await?;
        self.wait_while(steps, Status::RequiresAction, self.shop.payment_timeout)
            .await
    }

    /// The customer may pay while the cancel is on its way. So only the next read tells the result.
    async fn cancel_unless_final(
        &self,
        steps: &mut Steps,
        mut status: Status,
    ) -> Result<Status, StepError> {
        let mut turn = 0;
        while !matches!(status, Status::Succeeded | Status::Canceled) {
            steps
                .call("cancel", self.intent, KeyLifetime::NotNeeded, |key| {
                    self.shop.stripe.cancel(key, self.intent)
                })
                .no_effect_if(StripeError::had_no_effect)
                .await?;
            status = self.wait_while(steps, status, backoff(turn)).await?;
            turn += 1;
        }
        Ok(status)
    }

    /// Returns the next status, or the `current` one after `patience`.
    async fn wait_while(
        &self,
        steps: &mut Steps,
        current: Status,
        patience: Duration,
    ) -> Result<Status, StepError> {
        let check = |is_late: bool| async move {
            let status = self.shop.stripe.read(self.intent).await?.status;
            // A debit takes days, and cannot be cancelled in this time.
            let has_ended = status != Status::Processing && (status != current || is_late);
            Ok::<_, StripeError>(has_ended.then_some(status))
        };
        let pending = Json(json!({ "id": self.order.id, "state": "pending" }));
        steps
            .wait("payment", patience, check)
            .meanwhile((StatusCode::ACCEPTED, pending))
            .await
    }
}

/// The time doubles, because each turn takes two steps, and a journal has room for 64.
fn backoff(turn: u32) -> Duration {
    Duration::from_secs(2_u64.saturating_pow(turn))
}
