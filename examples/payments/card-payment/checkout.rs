//! The handler and its workflow: take the order, charge, ship, and refund what was not shipped.

use axum::{
    Extension, Json,
    extract::{Path, State},
    http::StatusCode,
};
use idempotent_runtime::{
    BoxError, Tx, idempotent,
    workflow::{Skipped, StepError, Steps, Workflow},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sqlx::{Sqlite, SqlitePool};

use crate::services::{CallError, Charge, PROVIDER_KEYS, Services, Shipment, WAREHOUSE_KEYS};

/// Your authentication middleware inserts this value, after it has verified a credential.
#[derive(Clone)]
pub(crate) struct User {
    pub(crate) id: i64,
}

#[derive(Deserialize)]
pub(crate) struct PaymentForm {
    card_token: String,
}

/// The handler has no effects. It checks the request, and returns the input of the workflow.
#[idempotent(workflow, subject = user.id)]
pub(crate) async fn pay(
    Extension(user): Extension<User>,
    State(pool): State<SqlitePool>,
    Path(id): Path<i64>,
    Json(form): Json<PaymentForm>,
) -> Result<Checkout, StatusCode> {
    let order = sqlx::query_scalar("SELECT id FROM orders WHERE id = $1 AND customer = $2")
        .bind(id)
        .bind(user.id)
        .fetch_optional(&pool)
        .await
        .map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?
        .ok_or(StatusCode::NOT_FOUND)?;
    Ok(Checkout {
        order,
        card_token: form.card_token,
    })
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Checkout {
    pub(crate) order: i64,
    pub(crate) card_token: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    Shipped,
    Declined,
    /// An operator has cancelled the workflow before the charge.
    Cancelled,
    Refunded,
}

impl Workflow for Checkout {
    // Any change of the steps, the input or the results needs a new name.
    const NAME: &str = "checkout";
    type State = Services;
    type Response = (StatusCode, Json<Value>);

    /// Every effect is a step. An `Ok` is final, and after an `Err` the library tries again.
    async fn run(self, services: &Services, steps: &mut Steps) -> Result<Self::Response, BoxError> {
        // Operators can search for this.
        steps.set_reference(format!("order {}", self.order));

        let price = steps
            .transaction("take-order", &self.order, async |tx: &mut Tx<Sqlite>| {
                self.take_order(tx).await
            })
            .await?;
        let Some(cents) = price else {
            return Ok((StatusCode::GONE, Json(json!({ "outcome": "unavailable" }))));
        };

        let outcome = self.charge_and_ship(services, steps, cents).await?;

        let (state, status) = match outcome {
            Outcome::Shipped => ("shipped", StatusCode::CREATED),
            // The customer can try another card, with a new key.
            Outcome::Declined => ("open", StatusCode::PAYMENT_REQUIRED),
            Outcome::Cancelled => ("cancelled", StatusCode::GONE),
            Outcome::Refunded => ("refunded", StatusCode::GONE),
        };
        let input = (self.order, state);
        steps
            .transaction("set-state", &input, async |tx: &mut Tx<Sqlite>| {
                self.set_state(tx, state).await
            })
            .await?;
        Ok((status, Json(json!({ "outcome": outcome }))))
    }
}

impl Checkout {
    pub(crate) async fn charge_and_ship(
        &self,
        services: &Services,
        steps: &mut Steps,
        cents: i64,
    ) -> Result<Outcome, StepError> {
        let body = json!({ "order": self.order, "cents": cents, "card": self.card_token });
        let charge = steps
            .call("charge", &body, PROVIDER_KEYS, |key| {
                services.charge(key, &body)
            })
            // A 400 counts as a declined card, but only if no earlier try is in doubt.
            .no_effect_if(CallError::is_invalid)
            .or_result(Charge::Declined)
            .no_effect_if(CallError::had_no_effect)
            .skip_if_cancelled()
            .await?;
        let charge_id = match charge {
            Ok(Charge::Paid(id)) => id,
            Ok(Charge::Declined) => return Ok(Outcome::Declined),
            Err(Skipped) => return Ok(Outcome::Cancelled),
        };

        // After an `Err` the parcel may be on its way, so only a result leads to the refund.
        let body = json!({ "order": self.order });
        let shipment = steps
            .call("ship", &body, WAREHOUSE_KEYS, |key| {
                services.ship(key, &body)
            })
            .no_effect_if(CallError::is_invalid)
            .or_result(Shipment::Impossible)
            .no_effect_if(CallError::had_no_effect)
            .skip_if_cancelled()
            .await?;
        if shipment == Ok(Shipment::Sent) {
            return Ok(Outcome::Shipped);
        }

        // We owe this money, so nothing skips the refund, and no error becomes its result.
        let body = json!({ "charge": charge_id });
        steps
            .call("refund", &body, PROVIDER_KEYS, |key| {
                services.refund(key, &body)
            })
            .no_effect_if(CallError::had_no_effect)
            .await?;
        Ok(Outcome::Refunded)
    }

    /// A second tab sends another key, and so starts another workflow. Only one of them can take
    /// the order. Returns the price, or `None` if the order is not open.
    async fn take_order(&self, tx: &mut Tx<Sqlite>) -> sqlx::Result<Option<i64>> {
        let update = "UPDATE orders SET state = 'paying' WHERE id = $1 AND state = 'open'";
        let taken = sqlx::query(update)
            .bind(self.order)
            .execute(&mut **tx)
            .await?;
        let cents = sqlx::query_scalar("SELECT cents FROM orders WHERE id = $1")
            .bind(self.order)
            .fetch_one(&mut **tx)
            .await?;
        Ok((taken.rows_affected() == 1).then_some(cents))
    }

    async fn set_state(&self, tx: &mut Tx<Sqlite>, state: &str) -> sqlx::Result<()> {
        sqlx::query("UPDATE orders SET state = $2 WHERE id = $1 RETURNING id")
            .bind(self.order)
            .bind(state)
            .fetch_one(&mut **tx)
            .await?;
        Ok(())
    }
}
