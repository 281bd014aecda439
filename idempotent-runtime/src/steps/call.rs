//! A step that calls another service.

use std::{fmt, future::poll_fn, pin::pin, task::Poll, time::Duration};

use axum::BoxError;
use futures_util::future::BoxFuture;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::timeout_at;
use tracing::Instrument as _;

use super::{
    attempt::{Attempt, StepEvent},
    current::{CurrentStep, RequestedStep},
    error::{StepError, StepErrorKind},
};
use crate::{
    clock::{self, Instant},
    store::Journals,
};

/// Stripe keeps idempotency keys for at least this long.
const DEFAULT_KEY_LIFETIME: Duration = Duration::from_hours(24);

type Sender<'a, T, E> = Box<dyn FnOnce(String) -> BoxFuture<'a, Result<T, E>> + Send + 'a>;
type Predicate<'a, E> = Box<dyn FnOnce(&E) -> bool + Send + 'a>;

/// A call to another service, with its options. Returned by [`Steps::call`](super::Steps::call).
///
/// `HAS_NO_EFFECT_IF` is true after [`no_effect_if`](Self::no_effect_if), which
/// [`or_result`](Self::or_result) needs.
#[must_use = "the call begins when you `.await` it"]
pub struct Call<'a, T, E, const HAS_NO_EFFECT_IF: bool = false> {
    attempt: &'a Attempt,
    step: RequestedStep,
    send: Sender<'a, T, E>,
    key_lifetime: Duration,
    had_no_effect: Predicate<'a, E>,
    fallback: Option<T>,
}

impl<'a, T, E> Call<'a, T, E> {
    pub(super) fn new(attempt: &'a Attempt, step: RequestedStep, send: Sender<'a, T, E>) -> Self {
        Self {
            attempt,
            step,
            send,
            key_lifetime: DEFAULT_KEY_LIFETIME,
            had_no_effect: Box::new(|_| false),
            fallback: None,
        }
    }

    /// Identifies the errors that prove that the provider has not seen the key, such as a refused
    /// connection. A timeout or a 500 does not prove this.
    ///
    /// Such an error removes the step from the journal, unless an earlier try is in doubt. The call
    /// still returns the error, unless you add [`or_result`](Self::or_result).
    pub fn no_effect_if(
        self,
        had_no_effect: impl FnOnce(&E) -> bool + Send + 'a,
    ) -> Call<'a, T, E, true> {
        Call {
            attempt: self.attempt,
            step: self.step,
            send: self.send,
            key_lifetime: self.key_lifetime,
            had_no_effect: Box::new(had_no_effect),
            fallback: None,
        }
    }
}

impl<T, E> Call<'_, T, E, true> {
    /// Stores `result` as the result of a call that had [no effect](Self::no_effect_if). The
    /// handler can then fall back or refund, and every retry takes the same path. If an earlier try
    /// is in doubt, the call returns its error instead.
    ///
    /// ```
    /// # use std::io::{self, ErrorKind};
    /// # use idempotent_runtime::{StepError, Steps};
    /// # async fn charge(_: String, _: u64) -> io::Result<Option<String>> { Ok(None) }
    /// # async fn pay(steps: &mut Steps, amount: u64) -> Result<Option<String>, StepError> {
    /// let charge_id = steps
    ///     .call("charge", &amount, |key| charge(key, amount))
    ///     .no_effect_if(|error| error.kind() == ErrorKind::ConnectionRefused)
    ///     .or_result(None)
    ///     .await?;
    /// # Ok(charge_id)
    /// # }
    /// ```
    pub fn or_result(mut self, result: T) -> Self {
        self.fallback = Some(result);
        self
    }
}

impl<T, E, const HAS_NO_EFFECT_IF: bool> Call<'_, T, E, HAS_NO_EFFECT_IF> {
    /// Sets how long the provider guarantees to retain a key. Default: 24 hours. Use zero
    /// for a provider without idempotency keys.
    ///
    /// A call in doubt runs again only within this time after its first try, minus
    /// [`call_timeout`](crate::Settings::call_timeout) and
    /// [`call_grace_period`](crate::Settings::call_grace_period). Later retries get a 409 until an
    /// [operator](crate::operator) decides.
    pub fn key_lifetime(mut self, lifetime: Duration) -> Self {
        self.key_lifetime = lifetime;
        self
    }

    async fn run(self) -> Result<T, StepError>
    where
        T: Serialize + DeserializeOwned,
        E: Into<BoxError>,
    {
        let mut step = CurrentStep::begin(self.attempt, self.step)?;
        if step.has_result() {
            return step.end();
        }
        step.check_limit().await?;

        let was_in_doubt = step.journal.step_in_doubt().is_some();
        let deadline = clock::after(step.request.engine.settings.call_timeout);
        let key = write_ahead(&mut step, self.key_lifetime).await?;
        step.notify(StepEvent::BeforeEffect);
        let call = async { (self.send)(key).await }.instrument(step.span.handle());
        let Some(answer) = poll_until(deadline, call).await else {
            let message = "took longer than `call_timeout`, and may have taken effect";
            return Err(step.error(StepErrorKind::Timeout, message));
        };
        step.notify(StepEvent::AfterEffect);

        let result = match answer {
            Ok(result) => result,
            Err(error) => {
                if was_in_doubt || !(self.had_no_effect)(&error) {
                    return Err(step.failed(error));
                }
                let Some(fallback) = self.fallback else {
                    let error = step.failed(error);
                    step.remove().await?;
                    return Err(error);
                };
                fallback
            }
        };
        step.set_result(&result)?;
        step.write().await?;
        step.end()
    }
}

/// Stores the time of a try before it begins, and returns the provider key.
async fn write_ahead(
    current: &mut CurrentStep<'_>,
    key_lifetime: Duration,
) -> Result<String, StepError> {
    let was_in_doubt = current.journal.step_in_doubt().is_some();
    let key_lifetime = clock::to_millis(key_lifetime);
    let margin = clock::to_millis(current.request.engine.settings.call_margin());
    let step = &mut current.step;
    // If a release has changed these values between two tries, the safer ones count.
    step.margin_ms = step.margin_ms.max(margin);
    step.key_lifetime_ms = if was_in_doubt {
        step.key_lifetime_ms.min(key_lifetime)
    } else {
        key_lifetime
    };
    step.last_try = None;
    current.write().await?;

    // Only the reply to the write has the current time of the store.
    if was_in_doubt && current.journal.needs_decision() {
        let message = "may have taken effect, and cannot run again, because the provider may have forgotten its key: ask the provider, and call `IdempotencyRuntime::decide`";
        return Err(current.error(StepErrorKind::OutcomeUnknown, message));
    }
    let request = &current.request;
    Ok(current.journal.provider_key(
        request.store().journals().map_or("", Journals::namespace),
        &request.key,
        current.position,
        &current.step,
    ))
}

/// Unlike `timeout_at` alone, never polls `future` after the deadline. So a process that wakes up
/// from a long pause does not send its call.
async fn poll_until<F: Future>(deadline: Instant, future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    let checked = poll_fn(|context| {
        if clock::now() >= deadline {
            return Poll::Ready(None);
        }
        future.as_mut().poll(context).map(Some)
    });
    timeout_at(deadline, checked).await.ok().flatten()
}

impl<'a, T, E, const HAS_NO_EFFECT_IF: bool> IntoFuture for Call<'a, T, E, HAS_NO_EFFECT_IF>
where
    T: Serialize + DeserializeOwned + Send + 'a,
    E: Into<BoxError> + Send + 'a,
{
    type Output = Result<T, StepError>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl<T, E, const HAS_NO_EFFECT_IF: bool> fmt::Debug for Call<'_, T, E, HAS_NO_EFFECT_IF> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Call")
            .field("key_lifetime", &self.key_lifetime)
            .finish_non_exhaustive()
    }
}
