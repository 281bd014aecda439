//! The steps that take the payment of an order. They end only when Stripe says that the payment has
//! succeeded or is cancelled, because until then the customer can still pay.

use std::time::Duration;

use axum::{Json, http::StatusCode};
use idempotent_runtime::workflow::{
    CallSafety, PaymentOutcome, PaymentStatus, Skipped, StepError, Steps,
};
use serde_json::json;

use crate::{
    orders::Order,
    shop::Shop,
    stripe::{Confirmation, Creation, NewIntent, PaymentMethod, Status, Stripe, StripeError},
};

/// The customer is waiting. If the charge could not begin within this time, or if an operator has
/// cancelled the order, the order ends unpaid.
const MAX_CHARGE_DELAY: Duration = Duration::from_mins(10);

/// An order that ends unpaid is not stuck, so no alert of the library sees it. This counter has
/// the orders that end unpaid through no fault of the card. `README.md` has its alert.
pub(crate) const LOST_SALES: &str = "orders.lost_sales";

/// Returns the id of the `PaymentIntent` if the customer has paid. After `None`, no money can come.
pub(crate) async fn collect(
    shop: &Shop,
    steps: &mut Steps,
    order: Order,
    method: &PaymentMethod,
) -> Result<Option<String>, StepError> {
    let stripe = &shop.stripe;
    let new = NewIntent {
        cents: order.cents,
        method,
        order: order.id,
        workflow: steps.id(),
    };
    let created = steps
        .call("create", &new, CallSafety::SafeToRepeat, |_| {
            stripe.create(&new)
        })
        // After an error we have no id, so we never confirm the intent of that try.
        .no_effect_if(|_| true)
        .skip_after(MAX_CHARGE_DELAY)
        .await?;
    let intent = match created {
        Ok(Creation::Created(intent)) => intent,
        Ok(Creation::Declined) => return Ok(None),
        Ok(Creation::Invalid) | Err(Skipped) => {
            report_lost_sale(order);
            return Ok(None);
        }
    };
    steps
        .transaction("link", &(order.id, &intent), async |tx| {
            order.link(tx, &intent).await
        })
        .await?;

    let confirmation = steps
        .call(
            "confirm",
            &(&intent, method),
            CallSafety::SafeToRepeat,
            |_| stripe.confirm(&intent, method),
        )
        .no_effect_if(StripeError::had_no_effect)
        .skip_after(MAX_CHARGE_DELAY)
        .await?;
    if confirmation == Ok(Confirmation::RequiresAction) {
        // The new state makes the page show a button for 3-D Secure.
        steps
            .transaction("authenticating", &order.id, async |tx| {
                order.set_state(tx, "authenticating").await
            })
            .await?;
    }

    let pending = Json(json!({ "id": order.id, "state": "pending" }));
    let outcome = steps
        .wait_for_payment(
            "payment",
            &intent,
            shop.payment_timeout,
            || read_status(stripe, &intent),
            |key| stripe.cancel(key, &intent),
        )
        .pending_response((StatusCode::ACCEPTED, pending))
        .await?;
    if outcome == PaymentOutcome::Paid {
        return Ok(Some(intent));
    }
    match (confirmation, method) {
        // The bank or the customer has ended this payment.
        (Ok(Confirmation::Declined | Confirmation::RequiresAction), _)
        | (Ok(Confirmation::Pending), PaymentMethod::SepaDebit { .. }) => {}
        _ => report_lost_sale(order),
    }
    Ok(None)
}

fn report_lost_sale(order: Order) {
    tracing::warn!(
        "order {} ends unpaid through no fault of its card",
        order.id
    );
    metrics::counter!(LOST_SALES).increment(1);
}

async fn read_status(stripe: &Stripe, intent: &str) -> Result<PaymentStatus, StripeError> {
    Ok(match stripe.read(intent).await?.status {
        Status::Succeeded => PaymentStatus::Paid,
        Status::Canceled => PaymentStatus::Closed,
        // A debit takes days, and cannot be cancelled in this time.
        Status::Processing => PaymentStatus::Processing,
        Status::RequiresAction => PaymentStatus::Open,
        // The payment has failed, or its confirmation was skipped or rejected. A hold is no
        // payment either, and the cancel releases it.
        Status::RequiresPaymentMethod | Status::RequiresConfirmation | Status::RequiresCapture => {
            PaymentStatus::CancelNow
        }
    })
}
