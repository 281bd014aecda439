//! Scripts and a handler that several tests of steps use.

use axum::{Extension, http::StatusCode};
use idempotent_runtime::idempotent;
use idempotent_tests::{
    provider::is_refused,
    shop::{
        Shop,
        checkout::Checkout,
        script::{Attempt, Outcome},
    },
};

/// Takes the amount from the cart, and rejects an empty cart.
#[idempotent(workflow)]
pub(crate) async fn checkout_cart(shop: Extension<Shop>) -> Result<Checkout, StatusCode> {
    let amount = *shop.cart.lock();
    match amount {
        0 => Err(StatusCode::NOT_FOUND),
        amount => Ok(Checkout::of(amount)),
    }
}

/// If the shipment is rejected, the journal stays open without a step in doubt.
pub(crate) async fn ship_if_reachable(mut attempt: Attempt<'_>) -> Outcome {
    attempt.call("charge").await?;
    attempt.call("ship").no_effect_if(is_refused).await?;
    Ok(201)
}

pub(crate) async fn pay_for_cart(mut attempt: Attempt<'_>) -> Outcome {
    attempt.read_cart().await?;
    attempt.call("charge").no_effect_if(is_refused).await?;
    attempt.call("ship").await?;
    Ok(201)
}

/// Leaves the journal open without a step in doubt.
pub(crate) async fn charge_then_error(mut attempt: Attempt<'_>) -> Outcome {
    attempt.call("charge").await?;
    Err("the invoice cannot be rendered".into())
}
