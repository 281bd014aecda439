//! The workflow of an order: reserve, take the payment, and ship. Without a payment it returns the
//! stock, and without a shipment it also refunds.

use axum::{Json, http::StatusCode};
use idempotent_runtime::{
    BoxError, Tx,
    workflow::{Skipped, Steps, Workflow},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sqlx::Postgres;

use crate::{
    events::OrderShipped,
    orders::{self, Order},
    payment,
    shop::Shop,
    stripe::{MAX_REFUND_TIME, PaymentMethod, RefundStatus, STRIPE_KEYS, StripeError},
    warehouse::{self, Parcel, Shipment, WAREHOUSE_KEYS},
};

#[derive(Serialize, Deserialize)]
pub(crate) struct Purchase {
    pub(crate) customer: i64,
    pub(crate) item: String,
    pub(crate) payment_method: PaymentMethod,
}

type Response = (StatusCode, Json<Value>);

impl Workflow for Purchase {
    // Any change of the steps, the input or the results needs a new name.
    const NAME: &str = "purchase";
    type State = Shop;
    type Response = Response;

    async fn run(self, shop: &Shop, steps: &mut Steps) -> Result<Response, BoxError> {
        let wanted = (self.customer, &self.item);
        let reserved = steps.transaction("reserve", &wanted, async |tx| {
            orders::reserve(tx, self.customer, &self.item).await
        });
        let Some(order) = reserved.await? else {
            return Ok((StatusCode::GONE, Json(json!({ "state": "unavailable" }))));
        };
        steps.set_reference(format!("order {}", order.id));

        let Some(intent) = payment::collect(shop, steps, order, &self.payment_method).await? else {
            steps
                .transaction("restock", &order.id, async |tx| order.end_unpaid(tx).await)
                .await?;
            return Ok(response(StatusCode::PAYMENT_REQUIRED, order, "unpaid"));
        };
        steps
            .transaction("paid", &order.id, async |tx| {
                order.set_state(tx, "paid").await
            })
            .await?;

        let parcel = Parcel {
            order: order.id,
            customer: self.customer,
            item: self.item,
        };
        let shipment = steps
            .call("ship", &parcel, WAREHOUSE_KEYS, |key| {
                shop.warehouse.ship(key, &parcel)
            })
            .no_effect_if(warehouse::is_invalid)
            .or_result(Shipment::Refused)
            .no_effect_if(warehouse::had_no_effect)
            // After an operator's Cancel, the customer gets the money back instead.
            .skip_if_cancelled()
            .await?;
        match shipment {
            Ok(Shipment::Sent) => announce(shop, steps, order).await,
            Ok(Shipment::Refused) | Err(Skipped) => refund(shop, steps, order, &intent).await,
        }
    }
}

/// The state and the event are committed together.
async fn announce(shop: &Shop, steps: &mut Steps, order: Order) -> Result<Response, BoxError> {
    let event = OrderShipped { order: order.id };
    steps
        .transaction("shipped", &order.id, async |tx: &mut Tx<Postgres>| {
            order.set_state(tx, "shipped").await?;
            shop.outbox.publish(tx, &event).await
        })
        .await?;
    Ok(response(StatusCode::CREATED, order, "shipped"))
}

async fn refund(
    shop: &Shop,
    steps: &mut Steps,
    order: Order,
    intent: &str,
) -> Result<Response, BoxError> {
    // Stripe accepts a second full refund if the first has failed. By then a person may have
    // refunded by hand, so this call must stop before Stripe forgets its key.
    let status = steps
        .call("refund", intent, STRIPE_KEYS, |key| {
            shop.stripe.refund_in_full(key, intent)
        })
        .no_effect_if(StripeError::had_no_effect)
        .await?;
    if status != RefundStatus::Succeeded {
        // A refund can be pending for days, and then fail. An error keeps the workflow open, and
        // the alert for stuck workflows tells an operator.
        steps
            .wait("refund-result", intent, MAX_REFUND_TIME, |is_late| {
                shop.stripe.check_full_refund(intent, order.cents, is_late)
            })
            .pending_response(response(StatusCode::ACCEPTED, order, "pending"))
            .await?;
    }
    steps
        .transaction("restock", &(order.id, order.cents), async |tx| {
            order.end_refunded(tx).await
        })
        .await?;
    Ok(response(StatusCode::GONE, order, "refunded"))
}

fn response(status: StatusCode, order: Order, state: &str) -> Response {
    (status, Json(json!({ "id": order.id, "state": state })))
}
