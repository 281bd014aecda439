//! The workflows of the shop, and their handlers. A test chooses the steps of each replica.

use std::{io, time::Duration};

use axum::{Extension, Json, http::StatusCode};
use futures_util::future::BoxFuture;
use idempotent_runtime::{BoxError, KeyLifetime, Steps, Workflow, idempotent, workflow::Call};
use serde::{Deserialize, Serialize};

use crate::{
    provider::{Answer, DAY, Provider, is_refused},
    shop::Shop,
};

pub(crate) const SHIPPED: u16 = 201;
pub(crate) const NOT_PAID: u16 = 402;
pub(crate) const REFUNDED: u16 = 200;

/// What an order of 5 has caused at the provider.
pub(crate) const CHARGED: &str = "charge 5";
pub(crate) const CHARGED_AND_SHIPPED: &str = "charge 5, ship 5";
pub(crate) const CHARGED_AND_REFUNDED: &str = "charge 5, refund 5";

pub(crate) const CHARGE_WITHIN: Duration = Duration::from_mins(10);
pub(crate) const SHIP_WITHIN: Duration = Duration::from_hours(2);
pub(crate) const PATIENCE: Duration = Duration::from_hours(6);

#[derive(Serialize, Deserialize)]
pub(crate) struct Order {
    /// Also the reference of the journal.
    pub(crate) number: String,
    pub(crate) amount: u32,
}

/// The status of the response.
pub(crate) type Outcome = Result<u16, BoxError>;

/// The steps of all workflows of a replica.
pub(crate) type Program = for<'a> fn(Attempt<'a>) -> BoxFuture<'a, Outcome>;

/// One run of a workflow.
pub(crate) struct Attempt<'a> {
    pub(crate) order: &'a Order,
    pub(crate) provider: &'a Provider,
    pub(crate) steps: &'a mut Steps,
}

impl Attempt<'_> {
    /// A step that sends the order to the provider.
    pub(crate) fn call(&mut self, name: &'static str) -> Call<'_, Answer, io::Error> {
        let (provider, order) = (self.provider, self.order);
        let send = move |key| provider.send(name, Some(key), order);
        self.steps
            .call(name, order, KeyLifetime::AtLeast(DAY), send)
    }

    /// A call that can be skipped. Returns `false` if it was skipped or declined.
    async fn is_accepted(
        &mut self,
        name: &'static str,
        within: Duration,
    ) -> Result<bool, BoxError> {
        let call = self.call(name).no_effect_if(is_refused);
        Ok(call.skip_after(within).await?.flatten().is_some())
    }
}

/// The program of most tests. It passes the points `start` and `paid`.
pub(crate) fn ship_or_refund(mut attempt: Attempt<'_>) -> BoxFuture<'_, Outcome> {
    Box::pin(async move {
        attempt.provider.pass("start", attempt.order).await?;
        if !attempt.is_accepted("charge", CHARGE_WITHIN).await? {
            return Ok(NOT_PAID);
        }
        attempt.provider.pass("paid", attempt.order).await?;
        if attempt.is_accepted("ship", SHIP_WITHIN).await? {
            return Ok(SHIPPED);
        }
        attempt.call("refund").await?;
        Ok(REFUNDED)
    })
}

/// Waits for [`PATIENCE`], and then ships. Each check passes the point `check`.
pub(crate) fn wait_and_ship(mut attempt: Attempt<'_>) -> BoxFuture<'_, Outcome> {
    Box::pin(async move {
        let (provider, order) = (attempt.provider, attempt.order);
        let check = move |is_late: bool| async move {
            provider.pass("check", order).await?;
            Ok::<_, io::Error>(is_late.then_some(()))
        };
        attempt.steps.wait("payment", PATIENCE, check).await?;
        attempt.call("ship").await?;
        Ok(SHIPPED)
    })
}

async fn run(order: &Order, shop: &Shop, steps: &mut Steps) -> Result<StatusCode, BoxError> {
    steps.reference(&order.number);
    let attempt = Attempt {
        order,
        provider: &shop.provider,
        steps,
    };
    Ok(StatusCode::from_u16((shop.program)(attempt).await?)?)
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Checkout {
    pub(crate) order: Order,
}

impl Workflow for Checkout {
    const NAME: &str = "checkout";
    type State = Shop;
    type Response = StatusCode;

    async fn run(self, shop: &Shop, steps: &mut Steps) -> Result<StatusCode, BoxError> {
        run(&self.order, shop, steps).await
    }
}

/// What a later release has made of [`Checkout`].
#[derive(Serialize, Deserialize)]
pub(crate) struct CouponCheckout {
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

#[derive(Serialize, Deserialize)]
pub(crate) struct TopUp {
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

pub(crate) const COUPON: &str = "SECRET-COUPON";

#[idempotent(workflow)]
pub(crate) async fn checkout(Extension(shop): Extension<Shop>, number: Json<String>) -> Checkout {
    let order = shop.order(number.0);
    Checkout { order }
}

#[idempotent(workflow)]
pub(crate) async fn coupon_checkout(
    Extension(shop): Extension<Shop>,
    number: Json<String>,
) -> CouponCheckout {
    let order = shop.order(number.0);
    let coupon = Some(COUPON.into());
    CouponCheckout { order, coupon }
}

#[idempotent(workflow)]
pub(crate) async fn top_up(Extension(shop): Extension<Shop>, number: Json<String>) -> TopUp {
    let order = shop.order(number.0);
    TopUp { order }
}

#[idempotent(required)]
pub(crate) async fn decline(_number: Json<String>) -> StatusCode {
    StatusCode::PAYMENT_REQUIRED
}
