//! Handlers with several effects, such as a charge and a shipment: see [`Steps`] and the
//! [guide](crate::guide::steps).

mod call;
#[cfg(feature = "_sql")]
#[cfg_attr(docsrs, doc(cfg(any(feature = "postgres", feature = "sqlite"))))]
mod transaction;
mod current;
mod attempt;
mod error;

use std::{fmt, sync::Arc, thread};

use axum::BoxError;
use serde::{Serialize, de::DeserializeOwned};
use tracing::Instrument as _;

#[cfg(feature = "testing")]
pub(crate) use self::attempt::StepEvent;
pub(crate) use self::attempt::{Attempt, Ending, Observer};
use self::current::{CurrentStep, describe};
pub use self::{
    call::Call,
    error::{StepError, StepErrorKind},
};
use crate::store::{EntryVersion, journal::StepKind};

/// Runs the effects of a handler as steps, so that a retry continues where an earlier attempt
/// stopped.
///
/// - Every effect goes into a step.
/// - `Ok` is the provider's result, and every retry sees the same result: a declined card is an
///   `Ok`.
/// - `Err` means "try again later".
///
/// ```
/// use axum::{Json, http::StatusCode};
/// use idempotent_runtime::{StepError, Steps, idempotent};
///
/// # async fn charge(_: String, _: u64) -> std::io::Result<Option<String>> { Ok(None) }
/// # async fn ship(_: String, _: &str) -> std::io::Result<()> { Ok(()) }
/// #[idempotent]
/// async fn pay(mut steps: Steps, Json(amount): Json<u64>) -> Result<StatusCode, StepError> {
///     let charged = steps.call("charge", &amount, |key| charge(key, amount)).await?;
///     let Some(charge_id) = charged else {
///         return Ok(StatusCode::PAYMENT_REQUIRED);
///     };
///     steps.call("ship", &charge_id, |key| ship(key, &charge_id)).await?;
///     Ok(StatusCode::CREATED)
/// }
/// ```
///
/// This is an extractor for a handler with [`#[idempotent]`](macro@crate::idempotent) or below an
/// [`IdempotencyLayer`](crate::IdempotencyLayer). Helper functions take a `&mut Steps`. A request
/// without a key gets a 400, and while the store is down requests get a 503.
///
/// The store keeps the steps of a key in a journal. A retry must reach them in the same order, with
/// the same names and inputs. The journal stays open, and [operators](crate::operator) can see it,
/// until the handler has reached all steps and returns a final response: a 2xx (or what your
/// `verdict` stores), a 402, or any response after [`finish`](Self::finish). Retries get that
/// response for a week.
///
/// The [guide](crate::guide::steps) shows a fallback provider and a refund.
pub struct Steps {
    attempt: Arc<Attempt>,
}

impl Steps {
    pub(crate) fn new(attempt: Arc<Attempt>) -> Self {
        Self { attempt }
    }

    /// Calls another service, or returns the result that an earlier attempt has stored.
    ///
    /// **Send the key to the provider.** `call` gets a UUID that is the same in every try of this
    /// step. After an error or a crash the call runs again, and only this key prevents a second
    /// effect. For a provider without idempotency keys, set [`key_lifetime`](Call::key_lifetime) to
    /// zero.
    ///
    /// `input` is everything that the call sends, such as the amount. A retry with a different
    /// input is rejected, so do not use a `HashSet`, whose order changes. The result is stored as
    /// JSON, and the handler always gets it as read back from this JSON. A try is cancelled after
    /// the [`call_timeout`](crate::Settings::call_timeout).
    ///
    /// # Errors
    ///
    /// See [`StepErrorKind`]. After an error, only the same step may run again in this request.
    /// Usually the handler returns the error with `?`, and the client retries.
    pub fn call<'a, T, E, Fut>(
        &'a mut self,
        name: &str,
        input: &(impl Serialize + ?Sized),
        call: impl FnOnce(String) -> Fut + Send + 'a,
    ) -> Call<'a, T, E>
    where
        T: Serialize + DeserializeOwned,
        E: Into<BoxError>,
        Fut: Future<Output = Result<T, E>> + Send + 'a,
    {
        let step = describe(StepKind::Call, name, input);
        Call::new(&self.attempt, step, Box::new(|key| Box::pin(call(key))))
    }

    /// Reads a value that can change between attempts, such as a cart, the time or a feature flag.
    /// Once the request has had an effect, every retry gets the same value. `read` itself must have
    /// no effect.
    ///
    /// `input` is what the value is read for, such as the item whose price it is. A retry with a
    /// different input is rejected, so that it cannot use the old value for something else.
    ///
    /// ```
    /// # use idempotent_runtime::{StepError, Steps};
    /// # async fn cart_total(_: u64) -> std::io::Result<u64> { Ok(5) }
    /// # async fn pay(steps: &mut Steps, cart_id: u64) -> Result<u64, StepError> {
    /// let total = steps.value("cart-total", &cart_id, || cart_total(cart_id)).await?;
    /// # Ok(total)
    /// # }
    /// ```
    ///
    /// If `read` cannot fail, write `async || Ok::<_, Infallible>(SystemTime::now())`.
    ///
    /// # Errors
    ///
    /// Same as [`call`](Self::call), but a value is never in doubt.
    pub async fn value<T, E, Fut>(
        &mut self,
        name: &str,
        input: &(impl Serialize + ?Sized),
        read: impl FnOnce() -> Fut,
    ) -> Result<T, StepError>
    where
        T: Serialize + DeserializeOwned,
        E: Into<BoxError>,
        Fut: Future<Output = Result<T, E>>,
    {
        let mut step = CurrentStep::begin(&self.attempt, describe(StepKind::Value, name, input))?;
        if !step.has_result() {
            let span = step.span.handle();
            let value = span
                .in_scope(read)
                .instrument(span)
                .await
                .map_err(|error| step.failed(error))?;
            step.set_result(&value)?;
            step.read_result::<T>()?;
            // Without a stored journal, the value is written together with the first effect.
            if let EntryVersion::Journal { .. } = step.expected {
                step.write().await?;
            }
        }
        step.end()
    }

    /// Sets a string that operators see in the journal, such as an order number. It is stored with
    /// the next step. Do not put secrets here.
    pub fn reference(&mut self, reference: impl fmt::Display) {
        self.attempt.progress.lock().reference = Some(reference.to_string());
    }

    /// Makes the response of the handler final, whatever its status. Call this after a refund, for
    /// example. It has no effect if the last step has failed, or if a recorded step was not
    /// reached.
    pub fn finish(&mut self) {
        self.attempt.progress.lock().is_finished = true;
    }
}

impl Drop for Steps {
    fn drop(&mut self) {
        // A layer may turn the panic into a response, which must not close the journal.
        self.attempt.progress.lock().has_panicked = thread::panicking();
    }
}

impl fmt::Debug for Steps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Steps").finish_non_exhaustive()
    }
}
