//! A script is the body of a workflow. Each replica can have another one, as after a deployment.

use std::{convert::Infallible, io, sync::Arc};

use futures_util::future::BoxFuture;
use idempotent_runtime::{
    BoxError,
    workflow::{Call, CallSafety, StepError, Steps},
};
use parking_lot::Mutex;

use crate::provider::{Answer, KEYS, Order, Provider};

/// The status of the response, or the error of the workflow.
pub type Outcome = Result<u16, BoxError>;

/// One run of a workflow.
pub struct Attempt<'a> {
    /// The input of the workflow.
    pub order: &'a Order,
    /// The amount that calls send. It is the amount of the order, unless the script changes it.
    pub amount: u32,
    /// The provider of the shop.
    pub provider: &'a Provider,
    /// A total that can change between attempts.
    pub cart: &'a Mutex<u32>,
    /// For steps that the methods below do not cover.
    pub steps: &'a mut Steps,
}

impl Attempt<'_> {
    /// A step that sends the order to the provider. Its name is also the operation.
    pub fn call(&mut self, name: &'static str) -> Call<'_, Answer, io::Error> {
        self.call_with(name, KEYS)
    }

    /// Like [`call`](Self::call), with another `CallSafety`. The provider still gets the key.
    pub fn call_with(
        &mut self,
        name: &'static str,
        safety: CallSafety,
    ) -> Call<'_, Answer, io::Error> {
        let input = Order {
            number: self.order.number.clone(),
            amount: self.amount,
        };
        let (provider, order) = (self.provider, input.clone());
        let send = move |key| async move { provider.send(name, Some(key), &order).await };
        self.steps.call(name, &input, safety, send)
    }

    /// A step that replaces the amount with the total of the cart.
    pub async fn read_cart(&mut self) -> Result<(), StepError> {
        let total = *self.cart.lock();
        let read = async || Ok::<_, Infallible>(total);
        self.amount = self.steps.value("cart", &(), read).await?;
        Ok(())
    }
}

/// An async function or closure that takes an [`Attempt`].
pub trait Script:
    AsyncFnOnce(Attempt<'_>) -> Outcome + for<'a> SendScript<'a> + Clone + Send + Sync + 'static
{
}

impl<F> Script for F where
    F: AsyncFnOnce(Attempt<'_>) -> Outcome + for<'a> SendScript<'a> + Clone + Send + Sync + 'static
{
}

/// `AsyncFnOnce` cannot say that its future is `Send`.
pub trait SendScript<'a> {
    /// Runs the script.
    fn run(self, attempt: Attempt<'a>) -> BoxFuture<'a, Outcome>;
}

impl<'a, F, Fut> SendScript<'a> for F
where
    F: FnOnce(Attempt<'a>) -> Fut,
    Fut: Future<Output = Outcome> + Send + 'a,
{
    fn run(self, attempt: Attempt<'a>) -> BoxFuture<'a, Outcome> {
        Box::pin(self(attempt))
    }
}

pub(super) type BoxedScript = Arc<dyn Fn(Attempt<'_>) -> BoxFuture<'_, Outcome> + Send + Sync>;

pub(super) fn boxed(script: impl Script) -> BoxedScript {
    Arc::new(move |attempt| script.clone().run(attempt))
}
