//! The workflows of the shop, their handlers, and the scripts that many tests use.

use std::{io, time::Duration};

use axum::{Extension, Json, http::StatusCode};
use idempotent_runtime::{
    BoxError, idempotent,
    workflow::{Steps, Workflow},
};
use serde::{Deserialize, Serialize};

use super::{
    Shop,
    script::{Attempt, Outcome},
};
use crate::provider::{Order, is_refused};

/// The status of an order that has shipped.
pub const SHIPPED: u16 = 201;
/// The status of an order whose charge was declined or skipped.
pub const NOT_PAID: u16 = 402;
/// The status of an order that was paid, and has not shipped.
pub const REFUNDED: u16 = 200;

/// The effects of an order of 5 that is only paid.
pub const CHARGED: &str = "charge 5";
/// The effects of an order of 5 that has shipped.
pub const CHARGED_AND_SHIPPED: &str = "charge 5, ship 5";
/// The effects of an order of 5 that was refunded.
pub const CHARGED_AND_REFUNDED: &str = "charge 5, refund 5";

/// [`ship_or_refund`] skips the charge after this time.
pub const CHARGE_WITHIN: Duration = Duration::from_mins(10);
/// [`ship_or_refund`] skips the shipment after this time.
pub const SHIP_WITHIN: Duration = Duration::from_hours(2);
/// How long [`delay_and_ship`] waits.
pub const SHIPPING_DELAY: Duration = Duration::from_hours(6);

/// Only the input of `ShopVersion::Coupons` has this value.
pub const COUPON: &str = "SECRET-COUPON";

/// Two plain calls. Each error leaves its call in doubt.
pub async fn charge_and_ship(mut attempt: Attempt<'_>) -> Outcome {
    if attempt.call("charge").await?.is_none() {
        return Ok(NOT_PAID);
    }
    attempt.call("ship").await?;
    Ok(SHIPPED)
}

/// The default script. It passes the points `start` and `paid`.
pub async fn ship_or_refund(mut attempt: Attempt<'_>) -> Outcome {
    attempt.provider.pass("start", attempt.order).await?;
    if !is_accepted(&mut attempt, "charge", CHARGE_WITHIN).await? {
        return Ok(NOT_PAID);
    }
    attempt.provider.pass("paid", attempt.order).await?;
    if is_accepted(&mut attempt, "ship", SHIP_WITHIN).await? {
        return Ok(SHIPPED);
    }
    attempt.call("refund").await?;
    Ok(REFUNDED)
}

/// A call that can be skipped. Returns `false` if it was skipped or declined.
async fn is_accepted(
    attempt: &mut Attempt<'_>,
    name: &'static str,
    within: Duration,
) -> Result<bool, BoxError> {
    let call = attempt.call(name).no_effect_if(is_refused);
    Ok(call
        .skip_after(within)
        .await?
        .is_ok_and(|result| result.is_some()))
}

/// Waits for [`SHIPPING_DELAY`], and then ships. Each check passes the point `check`.
pub async fn delay_and_ship(mut attempt: Attempt<'_>) -> Outcome {
    let (provider, order) = (attempt.provider, attempt.order);
    let check = move |is_late: bool| async move {
        provider.pass("check", order).await?;
        Ok::<_, io::Error>(is_late.then_some(()))
    };
    attempt
        .steps
        .wait("payment", order, SHIPPING_DELAY, check)
        .await?;
    attempt.call("ship").await?;
    Ok(SHIPPED)
}

async fn run(order: &Order, shop: &Shop, steps: &mut Steps) -> Result<StatusCode, BoxError> {
    if shop.sets_reference {
        steps.set_reference(&order.number);
    }
    let attempt = Attempt {
        order,
        amount: order.amount,
        provider: &shop.provider,
        cart: &shop.cart,
        steps,
    };
    Ok(StatusCode::from_u16((shop.script)(attempt).await?)?)
}

/// The workflow of most tests. It runs the script of its shop.
#[derive(Serialize, Deserialize)]
pub struct Checkout {
    /// What the customer buys.
    pub order: Order,
}

impl Checkout {
    /// A checkout for the order `a` with this amount.
    pub fn of(amount: u32) -> Self {
        let number = "a".into();
        let order = Order { number, amount };
        Self { order }
    }
}

impl Workflow for Checkout {
    const NAME: &str = "checkout";
    type State = Shop;
    type Response = StatusCode;

    async fn run(self, shop: &Shop, steps: &mut Steps) -> Result<StatusCode, BoxError> {
        run(&self.order, shop, steps).await
    }
}

/// What a later version has made of [`Checkout`].
#[derive(Serialize, Deserialize)]
pub(super) struct CouponCheckout {
    order: Order,
    coupon: Option<String>,
}

impl Workflow for CouponCheckout {
    const NAME: &str = Checkout::NAME;
    type State = Shop;
    type Response = StatusCode;

    async fn run(self, shop: &Shop, steps: &mut Steps) -> Result<StatusCode, BoxError> {
        run(&self.order, shop, steps).await
    }
}

/// Like [`Checkout`], with another name.
#[derive(Serialize, Deserialize)]
pub struct TopUp {
    order: Order,
}

impl Workflow for TopUp {
    const NAME: &str = "top-up";
    type State = Shop;
    type Response = StatusCode;

    async fn run(self, shop: &Shop, steps: &mut Steps) -> Result<StatusCode, BoxError> {
        run(&self.order, shop, steps).await
    }
}

/// The body of a checkout.
#[derive(Deserialize)]
#[serde(untagged)]
pub(super) enum Purchase {
    /// The number of the order. The cart has its amount.
    Cart(String),
    Order(Order),
}

#[idempotent(workflow)]
pub(super) async fn checkout(Extension(shop): Extension<Shop>, body: Json<Purchase>) -> Checkout {
    let order = match body.0 {
        Purchase::Cart(number) => shop.order(number),
        Purchase::Order(order) => order,
    };
    Checkout { order }
}

#[idempotent(workflow)]
pub(super) async fn coupon_checkout(
    Extension(shop): Extension<Shop>,
    number: Json<String>,
) -> CouponCheckout {
    let order = shop.order(number.0);
    let coupon = Some(COUPON.into());
    CouponCheckout { order, coupon }
}

#[idempotent(workflow)]
pub(super) async fn top_up(Extension(shop): Extension<Shop>, number: Json<String>) -> TopUp {
    let order = shop.order(number.0);
    TopUp { order }
}

#[idempotent(required)]
pub(super) async fn decline(_number: Json<String>) -> StatusCode {
    StatusCode::PAYMENT_REQUIRED
}
