//! The workflow of one Checkout Session: wait for the payment, and then ship or refund.

use std::time::Duration;

use idempotent_runtime::{
    BoxError,
    workflow::{
        CallSafety::{self, KeyValidFor, SafeToRepeat},
        PaymentOutcome, PaymentStatus, Skipped, StepError, Steps, Workflow,
    },
};
use serde::{Deserialize, Serialize};

use super::{
    orders::Orders,
    stripe::{self, RefundStatus, Stripe},
    warehouse::{self, Shipment, Warehouse},
};

/// How long a link can be paid. After that, the next click gets a new one.
const LINK_EXPIRY: Duration = Duration::from_mins(30);

/// A refund that is pending for longer counts as stuck.
const MAX_REFUND_TIME: Duration = Duration::from_hours(21 * 24);

/// Stripe keeps a key for 24 hours. The margin of an hour covers a slow request or a wrong clock.
const STRIPE_KEYS: CallSafety = KeyValidFor(Duration::from_hours(23));

/// Look up how long your warehouse keeps a key: a wrong value can ship twice.
const WAREHOUSE_KEYS: CallSafety = KeyValidFor(Duration::from_hours(23));

#[derive(Clone)]
pub(crate) struct Shop {
    pub(crate) orders: Orders,
    pub(crate) stripe: Stripe,
    pub(crate) warehouse: Warehouse,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Checkout {
    pub(crate) session: String,
    pub(crate) order: i64,
    pub(crate) customer: i64,
    pub(crate) item: String,
}

impl Workflow for Checkout {
    /// Any change of the steps, the input or the results needs a new name.
    const NAME: &str = "checkout-v1";
    type State = Shop;
    type Response = ();

    async fn run(self, shop: &Shop, steps: &mut Steps) -> Result<(), BoxError> {
        steps.set_reference(format!("order {}", self.order));
        let outcome = steps
            .wait_for_payment(
                "payment",
                &self.session,
                LINK_EXPIRY,
                || self.payment_status(shop),
                |key| shop.stripe.expire_session(key, &self.session),
            )
            .await?;
        if outcome == PaymentOutcome::Closed {
            return Ok(self.close_session(shop, steps).await?);
        }

        // This is false if the customer has cancelled the order before the payment arrived.
        let is_wanted = steps
            .call("mark-paid", &self.order, SafeToRepeat, |_key| {
                shop.orders.mark_paid(self.order)
            })
            .await?;
        let is_shipped = is_wanted && self.ship(shop, steps).await?;
        if !is_shipped {
            self.refund(shop, steps).await?;
            steps
                .call("mark-refunded", &self.order, SafeToRepeat, |_key| {
                    shop.orders.mark_refunded(self.order)
                })
                .await?;
        }
        Ok(())
    }
}

impl Checkout {
    async fn payment_status(&self, shop: &Shop) -> Result<PaymentStatus, BoxError> {
        let status = shop.stripe.payment_status(&self.session).await?;
        if status == PaymentStatus::Open && shop.orders.is_cancelled(self.order).await? {
            return Ok(PaymentStatus::CancelNow);
        }
        Ok(status)
    }

    /// Nobody can pay this session any more, so the order may get another one.
    async fn close_session(&self, shop: &Shop, steps: &mut Steps) -> Result<(), StepError> {
        let closed = steps
            .call("close-session", &self.session, SafeToRepeat, |_key| {
                shop.orders.close_session(&self.session)
            })
            // After an operator's Cancel, the customer must not get another link.
            .skip_if_cancelled()
            .await?;
        if closed == Err(Skipped) {
            steps
                .call("mark-cancelled", &self.order, SafeToRepeat, |_key| {
                    shop.orders.mark_cancelled(self.order)
                })
                .await?;
        }
        Ok(())
    }

    /// Returns false if the warehouse refuses the order, or an operator has cancelled it.
    async fn ship(&self, shop: &Shop, steps: &mut Steps) -> Result<bool, StepError> {
        let parcel = (self.order, self.customer, &self.item);
        let shipment = steps
            .call("ship", &parcel, WAREHOUSE_KEYS, |key| {
                shop.warehouse
                    .ship(key, self.order, self.customer, &self.item)
            })
            .no_effect_if(warehouse::is_invalid)
            .or_result(Shipment::Refused)
            .no_effect_if(warehouse::had_no_effect)
            .skip_if_cancelled()
            .await?;
        if shipment != Ok(Shipment::Sent) {
            return Ok(false);
        }
        steps
            .call("mark-shipped", &self.order, SafeToRepeat, |_key| {
                shop.orders.mark_shipped(self.order)
            })
            .await?;
        Ok(true)
    }

    /// No step here is ever skipped, because the customer has paid and gets nothing.
    async fn refund(&self, shop: &Shop, steps: &mut Steps) -> Result<(), StepError> {
        let payment = steps
            .value("find-payment", &self.session, || {
                shop.stripe.payment(&self.session)
            })
            .await?;
        // A free order has nothing to refund.
        let Some(payment) = payment else {
            return Ok(());
        };
        steps
            .call("refund", &payment, STRIPE_KEYS, |key| {
                shop.stripe.refund(key, &payment)
            })
            .no_effect_if(stripe::had_no_effect)
            .await?;

        // A refund can be pending for days, and then fail. An error keeps the workflow open, and
        // the alert for stuck workflows tells an operator.
        let check = async |is_late: bool| -> Result<Option<()>, BoxError> {
            match shop.stripe.refund_status(&payment).await? {
                RefundStatus::Succeeded => Ok(Some(())),
                RefundStatus::Pending if !is_late => Ok(None),
                RefundStatus::Pending => Err("the refund is overdue: ask Stripe".into()),
                RefundStatus::Failed | RefundStatus::Missing => {
                    Err("the refund has failed: refund by hand".into())
                }
            }
        };
        steps
            .wait("refund-result", &payment, MAX_REFUND_TIME, check)
            .await
    }
}
