//! A step that reads a value.

use axum::BoxError;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    Steps,
    error::StepError,
    registry::Point,
    step::{CurrentStep, RequestedStep},
};
use crate::journal::StepKind;

impl Steps {
    /// Reads a value that can change between attempts, such as the time, an exchange rate or a
    /// feature flag. Once the journal is stored, every attempt gets the same value. `read` itself
    /// must have no effect. The [`input`](Steps#the-input-of-a-step) is the id of what it reads.
    ///
    /// ```
    /// # use idempotent_runtime::workflow::{StepError, Steps};
    /// # async fn exchange_rate(_: &str) -> std::io::Result<u64> { Ok(5) }
    /// # async fn pay(steps: &mut Steps, currency: &str) -> Result<u64, StepError> {
    /// let rate = steps
    ///     .value("exchange-rate", currency, || exchange_rate(currency))
    ///     .await?;
    /// # Ok(rate)
    /// # }
    /// ```
    ///
    /// If `read` cannot fail, write `async || Ok::<_, Infallible>(SystemTime::now())`.
    ///
    /// # Errors
    ///
    /// Same as [`call`](Self::call), but a value is never in doubt.
    pub fn value<'a, T, E, Fut, I, R>(
        &'a mut self,
        name: &str,
        input: &I,
        read: R,
    ) -> impl Future<Output = Result<T, StepError>> + use<'a, T, E, Fut, I, R>
    where
        T: Serialize + DeserializeOwned,
        E: Into<BoxError>,
        Fut: Future<Output = Result<T, E>>,
        I: Serialize + ?Sized,
        R: FnOnce() -> Fut,
    {
        let requested = RequestedStep::new(self, StepKind::Value, name, input);
        async move {
            let mut step = CurrentStep::begin(self, requested).await?;
            if step.is_replay {
                return step.end_with_result();
            }
            let value = step.scope(async { read().await }).await;
            value
                .map_err(|error| step.failed(error))
                .and_then(|value| step.set_result(&value))?;
            step.read_result::<T>()?;
            if step.steps.journal.is_stored() {
                step.notify(Point::ValueRead);
                step.write().await?;
            } else {
                // The value is written together with the first effect.
                step.steps
                    .journal
                    .content
                    .steps
                    .push(step.step.clone().into());
            }
            step.end_with_result()
        }
    }
}
