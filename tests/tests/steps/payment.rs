//! The workflow of most tests. Each replica has a script, which chooses the steps.

use std::{convert::Infallible, io, sync::Arc};

use axum::{Extension, Json, http::StatusCode};
use futures_util::future::BoxFuture;
use idempotent_runtime::{
    BoxError, KeyLifetime, StepError, Steps, Workflow, idempotent, workflow::Call,
};
use serde::{Deserialize, Serialize};

use crate::{
    provider::{Answer, KEYS, is_refused},
    shop::Shop,
};

#[idempotent(workflow)]
pub(crate) async fn checkout(Json(amount): Json<u32>) -> Payment {
    Payment { amount }
}

/// Takes the amount from the cart, and rejects an empty cart.
#[idempotent(workflow)]
pub(crate) async fn checkout_cart(shop: Extension<Shop>) -> Result<Payment, StatusCode> {
    let amount = *shop.cart.lock();
    match amount {
        0 => Err(StatusCode::NOT_FOUND),
        amount => Ok(Payment { amount }),
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Payment {
    pub(crate) amount: u32,
}

impl Workflow for Payment {
    const NAME: &str = "payment";
    type State = Release;
    type Response = StatusCode;

    async fn run(self, release: &Release, steps: &mut Steps) -> Result<StatusCode, BoxError> {
        let attempt = Attempt {
            steps,
            shop: release.shop.clone(),
            amount: self.amount,
        };
        Ok(StatusCode::from_u16((release.script)(attempt).await?)?)
    }
}

/// The code that a replica runs.
#[derive(Clone)]
pub(crate) struct Release {
    pub(crate) shop: Shop,
    script: Arc<dyn Fn(Attempt<'_>) -> BoxFuture<'_, Outcome> + Send + Sync>,
}

impl Release {
    pub(crate) fn new(shop: &Shop, script: impl Script) -> Self {
        Self {
            shop: shop.clone(),
            script: Arc::new(move |attempt| script.clone().boxed(attempt)),
        }
    }
}

/// An async function or closure that takes an [`Attempt`].
pub(crate) trait Script:
    AsyncFnOnce(Attempt<'_>) -> Outcome + for<'a> SendScript<'a> + Clone + Send + Sync + 'static
{
}

impl<F> Script for F where
    F: AsyncFnOnce(Attempt<'_>) -> Outcome + for<'a> SendScript<'a> + Clone + Send + Sync + 'static
{
}

/// `AsyncFnOnce` cannot say that its future is `Send`.
pub(crate) trait SendScript<'a> {
    fn boxed(self, attempt: Attempt<'a>) -> BoxFuture<'a, Outcome>;
}

impl<'a, F, Fut> SendScript<'a> for F
where
    F: FnOnce(Attempt<'a>) -> Fut,
    Fut: Future<Output = Outcome> + Send + 'a,
{
    fn boxed(self, attempt: Attempt<'a>) -> BoxFuture<'a, Outcome> {
        Box::pin(self(attempt))
    }
}

/// The status of the response, or the error of the workflow.
pub(crate) type Outcome = Result<u16, BoxError>;

/// One run of the workflow.
pub(crate) struct Attempt<'a> {
    pub(crate) steps: &'a mut Steps,
    pub(crate) shop: Shop,
    /// The input of the workflow, unless the script changes it.
    pub(crate) amount: u32,
}

impl Attempt<'_> {
    /// A step that sends the amount to the provider.
    pub(crate) fn call(&mut self, name: &'static str) -> Call<'_, Answer, io::Error> {
        self.call_with(name, KEYS)
    }

    pub(crate) fn call_with(
        &mut self,
        name: &'static str,
        keys: KeyLifetime,
    ) -> Call<'_, Answer, io::Error> {
        let (provider, amount) = (&self.shop.provider, self.amount);
        self.steps.call(name, &amount, keys, move |key| {
            provider.send(name, key, amount)
        })
    }

    /// A step that replaces the amount with the total of the cart.
    pub(crate) async fn read_cart(&mut self) -> Result<(), StepError> {
        let total = *self.shop.cart.lock();
        self.amount = self
            .steps
            .value("cart", async || Ok::<_, Infallible>(total))
            .await?;
        Ok(())
    }
}

/// The script of most tests.
pub(crate) async fn charge_and_ship(mut attempt: Attempt<'_>) -> Outcome {
    if attempt.call("charge").await?.is_none() {
        return Ok(402);
    }
    attempt.call("ship").await?;
    Ok(201)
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
