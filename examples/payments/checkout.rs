//! The handler and its workflow. The shop has no other code for failures and crashes.

use std::time::Duration;

use axum::{Extension, Json, Router, http::StatusCode, routing::post};
use idempotent_runtime::{
    BoxError, IdempotencyRuntime, Steps, Subject, Workflow, idempotent,
    messages::{Message, Outbox},
};
use serde::{Deserialize, Serialize};
use sqlx::Sqlite;

use crate::{
    order,
    services::{Charge, PROVIDER_KEYS, Services, Shipment, WAREHOUSE_KEYS, is_refused},
};

const MAX_CHARGE_DELAY: Duration = Duration::from_mins(10);
const MAX_SHIPMENT_DELAY: Duration = Duration::from_hours(24);

pub(crate) fn router(runtime: IdempotencyRuntime) -> Router {
    Router::new()
        .route("/checkout", post(checkout))
        .layer(Extension(runtime))
}

#[derive(Deserialize)]
struct Form {
    cart: i64,
    /// The total that the customer saw.
    total: i64,
}

#[idempotent(workflow)]
async fn checkout(Extension(customer): Extension<Subject>, Json(form): Json<Form>) -> Checkout {
    Checkout {
        customer: customer.as_str().to_owned(),
        cart: form.cart,
        total: form.total,
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Checkout {
    customer: String,
    cart: i64,
    total: i64,
}

pub(crate) struct Shop {
    pub(crate) services: Services,
    pub(crate) outbox: Outbox<Sqlite>,
}

impl Workflow for Checkout {
    const NAME: &str = "checkout";
    type State = Shop;
    type Response = StatusCode;

    async fn run(self, shop: &Shop, steps: &mut Steps) -> Result<StatusCode, BoxError> {
        let Shop { services, outbox } = shop;
        let order = steps
            .transaction("reserve", async |tx| {
                order::reserve(tx, &self.customer, self.cart, self.total).await
            })
            .await?;
        let Some(order) = order else {
            return Ok(StatusCode::GONE);
        };
        steps.reference(format!("order {}", order.id));

        let charge = steps
            .call("charge", &order, PROVIDER_KEYS, |key| {
                services.charge(key, &order)
            })
            .no_effect_if(is_refused)
            .skip_after(MAX_CHARGE_DELAY)
            .await?;
        let Some(Charge::Paid(charge_id)) = charge else {
            steps
                .transaction("release", async |tx| {
                    order::release(tx, &order, "not paid").await
                })
                .await?;
            return Ok(StatusCode::PAYMENT_REQUIRED);
        };

        let shipment = steps
            .call("ship", &order, WAREHOUSE_KEYS, |_| services.ship(&order))
            .no_effect_if(is_refused)
            .skip_after(MAX_SHIPMENT_DELAY)
            .await?;
        if let Some(Shipment::Sent) = shipment {
            let id = order.id.to_string();
            let receipt = Message::new(format!("receipt-{id}"), "order.shipped", id)
                .ordered_by(&order.customer);
            steps
                .transaction("mark-shipped", async |tx| {
                    order::set_state(tx, &order, "shipped").await?;
                    outbox.send(tx, &receipt).await
                })
                .await?;
            return Ok(StatusCode::CREATED);
        }

        // A refund is never too late, so it has no `skip_after`.
        steps
            .call("refund", &charge_id, PROVIDER_KEYS, |key| {
                services.refund(key, &charge_id)
            })
            .no_effect_if(is_refused)
            .await?;
        steps
            .transaction("release", async |tx| {
                order::release(tx, &order, "refunded").await
            })
            .await?;
        Ok(StatusCode::FAILED_DEPENDENCY)
    }
}
