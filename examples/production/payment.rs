//! Pays an order. The library finishes the payment after an error or a crash.

use std::time::Duration;

use axum::{extract::Path, http::StatusCode};
use idempotent_runtime::{BoxError, Steps, Tx, Workflow, idempotent};
use serde::{Deserialize, Serialize};
use sqlx::Postgres;

use crate::{
    login::Customer,
    provider::{Charge, ChargeRequest, PROVIDER_KEYS, Provider, is_invalid, is_refused},
};

/// A charge that could not begin within this time is skipped, and the order is open again.
const MAX_CHARGE_DELAY: Duration = Duration::from_mins(10);

#[idempotent(workflow, subject = customer.id)]
pub(crate) async fn pay(customer: Customer, Path(order): Path<i64>) -> Payment {
    let customer = customer.id;
    Payment { customer, order }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Payment {
    customer: i64,
    order: i64,
}

impl Workflow for Payment {
    const NAME: &str = "payment";
    type State = Provider;
    type Response = StatusCode;

    async fn run(self, provider: &Provider, steps: &mut Steps) -> Result<StatusCode, BoxError> {
        let taken = steps.transaction("take-order", async |tx| self.take_order(tx).await);
        let Some(cents) = taken.await? else {
            return Ok(StatusCode::GONE);
        };
        steps.reference(format!("order {}", self.order));

        let request = ChargeRequest {
            customer: self.customer,
            order: self.order,
            cents,
        };
        // After an `Err` the card may have been charged, so the order stays taken. An operator
        // should decide the result of this step: a payment that is closed by hand keeps its order.
        let charge = steps
            .call("charge", &request, PROVIDER_KEYS, |key| {
                provider.charge(key, &request)
            })
            .no_effect_if(is_invalid)
            .or_result(Charge::Declined)
            .no_effect_if(is_refused)
            .skip_after(MAX_CHARGE_DELAY)
            .await?;

        let (state, status) = match charge {
            Some(Charge::Paid(_)) => ("paid", StatusCode::CREATED),
            Some(Charge::Declined) | None => ("open", StatusCode::PAYMENT_REQUIRED),
        };
        steps
            .transaction("set-state", async |tx| self.set_state(tx, state).await)
            .await?;
        Ok(status)
    }
}

impl Payment {
    /// Takes the order, so that a request with a second key cannot pay it again. Returns its price,
    /// or `None` if this customer has no such open order.
    async fn take_order(&self, tx: &mut Tx<Postgres>) -> sqlx::Result<Option<i64>> {
        sqlx::query_scalar(
            "UPDATE orders SET state = 'paying' WHERE id = $1 AND customer = $2 AND state = 'open'
             RETURNING cents",
        )
        .bind(self.order)
        .bind(self.customer)
        .fetch_optional(&mut **tx)
        .await
    }

    async fn set_state(&self, tx: &mut Tx<Postgres>, state: &str) -> sqlx::Result<()> {
        sqlx::query("UPDATE orders SET state = $2 WHERE id = $1")
            .bind(self.order)
            .bind(state)
            .execute(&mut **tx)
            .await?;
        Ok(())
    }
}
