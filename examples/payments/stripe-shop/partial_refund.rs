//! Customer service refunds a part of a shipped order.

use std::num::NonZeroU32;

use axum::{Json, extract::Path, http::StatusCode};
use idempotent_runtime::{
    BoxError, Tx, idempotent,
    workflow::{Steps, Workflow},
};
use serde::{Deserialize, Serialize};
use sqlx::Postgres;

use crate::{
    login::SupportAgent,
    shop::Shop,
    stripe::{MAX_REFUND_TIME, STRIPE_KEYS, StripeError},
};

#[derive(Deserialize)]
pub(crate) struct Form {
    cents: NonZeroU32,
}

// A refund can stay open for days, and a subject may have only five open workflows. So the subject
// includes the order, and the pending refunds of other orders do not block an agent. The login
// verifies the agent. The order comes from the path, so each order counts as a new caller with
// limits of its own. Do this only for your own staff.
#[idempotent(workflow, subject = format!("support:{}:order:{}", agent.id, order))]
pub(crate) async fn refund(
    agent: SupportAgent,
    Path(order): Path<i64>,
    Json(form): Json<Form>,
) -> PartialRefund {
    let cents = form.cents.get().into();
    PartialRefund { order, cents }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct PartialRefund {
    order: i64,
    cents: i64,
}

impl Workflow for PartialRefund {
    const NAME: &str = "partial-refund";
    type State = Shop;
    type Response = StatusCode;

    async fn run(self, shop: &Shop, steps: &mut Steps) -> Result<StatusCode, BoxError> {
        let written = (self.order, self.cents);
        let taken = steps.transaction("take-amount", &written, async |tx| {
            self.take_amount(tx).await
        });
        let Some(intent) = taken.await? else {
            return Ok(StatusCode::UNPROCESSABLE_ENTITY);
        };
        steps.set_reference(format!("order {}", self.order));

        // Stripe accepts a second partial refund, so only the key prevents it. If a 5xx has left
        // this call in doubt, an operator must decide it.
        let unfinished = steps
            .call("refund", &(&intent, self.cents), STRIPE_KEYS, |key| {
                shop.stripe.refund_part(key, &intent, self.cents)
            })
            .no_effect_if(StripeError::had_no_effect)
            .await?;
        if let Some(key) = unfinished {
            // A refund can be pending for days, and then fail. An error keeps the workflow open,
            // and the alert for stuck workflows tells an operator.
            steps
                .wait(
                    "refund-result",
                    &(&intent, &key),
                    MAX_REFUND_TIME,
                    |is_late| shop.stripe.check_partial_refund(&intent, &key, is_late),
                )
                .await?;
        }

        steps
            .transaction("record", &written, async |tx| self.record(tx).await)
            .await?;
        Ok(StatusCode::CREATED)
    }
}

impl PartialRefund {
    /// Takes the amount first, so that two agents cannot refund more than the price together.
    /// Returns the id of the payment, or `None` if no shipped order has that much left.
    async fn take_amount(&self, tx: &mut Tx<Postgres>) -> sqlx::Result<Option<String>> {
        sqlx::query_scalar(
            "UPDATE orders SET refunding_cents = refunding_cents + $2
             WHERE id = $1 AND state = 'shipped' AND refunded_cents + refunding_cents + $2 <= cents
             RETURNING payment_intent",
        )
        .bind(self.order)
        .bind(self.cents)
        .fetch_optional(&mut **tx)
        .await
    }

    async fn record(&self, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
        sqlx::query(
            "UPDATE orders
             SET refunding_cents = refunding_cents - $2, refunded_cents = refunded_cents + $2
             WHERE id = $1 RETURNING id",
        )
        .bind(self.order)
        .bind(self.cents)
        .fetch_one(&mut **tx)
        .await?;
        Ok(())
    }
}
