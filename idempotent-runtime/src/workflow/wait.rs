//! A step that waits, such as for a payment.

use std::{fmt, time::Duration};

use axum::{
    BoxError,
    http::{StatusCode, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
};
use futures_util::future::BoxFuture;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::timeout;
use tracing::Instrument as _;

use super::{
    Steps,
    error::{StepError, StepErrorKind},
    journal::{Step, StepKind, StepState},
    registry::Point,
    step::CurrentStep,
};
use crate::clock;

impl Steps {
    /// Waits until `check` returns `Some`, or returns the result that an earlier attempt has
    /// stored. [`wake`](crate::IdempotencyRuntime::wake) makes the wait check now.
    ///
    /// `check` reads the truth, such as the status of a payment, and must have no effect. After
    /// `Ok(None)` the attempt ends, and the workflow holds no task, connection or lease until its
    /// next check. After an `Err`, the check is repeated with the usual backoff. A check is
    /// cancelled after the [`call_timeout`](crate::WorkflowSettings::call_timeout).
    ///
    /// **Only the check ends a wait. `patience` is not a timeout**, because a customer can pay
    /// after any timeout. The argument of `check` is `is_late`: it is true once `patience` has
    /// passed since this wait began, on the store's clock. The workflow can then cancel the payment
    /// at the provider, and wait again to learn whether that has worked.
    ///
    /// ```
    /// # use std::{io, time::Duration};
    /// # use idempotent_runtime::{KeyLifetime, StepError, Steps};
    /// # use serde::{Deserialize, Serialize};
    /// # enum Status { Open, Succeeded, Cancelled }
    /// # async fn status(_: &str) -> io::Result<Status> { Ok(Status::Open) }
    /// # async fn cancel(_: String, _: &str) -> io::Result<()> { Ok(()) }
    /// #[derive(Serialize, Deserialize)]
    /// enum Payment { Paid, Cancelled, Abandoned }
    ///
    /// async fn check(id: &str, is_late: bool) -> io::Result<Option<Payment>> {
    ///     Ok(match status(id).await? {
    ///         Status::Succeeded => Some(Payment::Paid),
    ///         Status::Cancelled => Some(Payment::Cancelled),
    ///         Status::Open => is_late.then_some(Payment::Abandoned),
    ///     })
    /// }
    ///
    /// async fn is_paid(steps: &mut Steps, id: &str) -> Result<bool, StepError> {
    ///     let mut patience = Duration::from_mins(30);
    ///     loop {
    ///         match steps.wait("payment", patience, |is_late| check(id, is_late)).await? {
    ///             Payment::Paid => return Ok(true),
    ///             Payment::Cancelled => return Ok(false),
    ///             Payment::Abandoned => {
    ///                 steps.call("cancel", id, KeyLifetime::NotNeeded, |key| cancel(key, id)).await?;
    ///             }
    ///         }
    ///         patience *= 2;
    ///     }
    /// }
    /// ```
    ///
    /// The first check is made at once. The next one follows after about half of the time waited so
    /// far: at least 5 seconds, and at most an hour. One check falls on the end of `patience`. So a
    /// day of waiting costs about 40 checks. For tests, a
    /// [`worker_interval`](crate::WorkflowSettings::worker_interval) below 5 seconds becomes the
    /// minimum.
    ///
    /// A wait is one step of the journal, however often it checks. It keeps the `patience` of its
    /// first attempt. Two waits may have the same name.
    ///
    /// # Errors
    ///
    /// [`Waiting`](StepErrorKind::Waiting) after `Ok(None)`: return it with `?`, because no further
    /// step may begin. Otherwise the same as [`value`](Self::value).
    pub fn wait<'a, T, E, Fut>(
        &'a mut self,
        name: &str,
        patience: Duration,
        check: impl FnOnce(bool) -> Fut + Send + 'a,
    ) -> Wait<'a, T, E>
    where
        T: Serialize + DeserializeOwned,
        E: Into<BoxError>,
        Fut: Future<Output = Result<Option<T>, E>> + Send + 'a,
    {
        Wait {
            steps: self,
            step: Step {
                patience_ms: clock::to_millis(patience),
                state: StepState::Waiting,
                ..Step::new(StepKind::Wait, name)
            },
            check: Box::new(|is_late| Box::pin(check(is_late))),
            meanwhile: None,
        }
    }
}

/// A wait, with its options. Returned by [`Steps::wait`].
#[must_use = "the wait begins when you `.await` it"]
pub struct Wait<'a, T, E> {
    steps: &'a mut Steps,
    step: Step,
    check: Check<'a, T, E>,
    meanwhile: Option<Response>,
}

type Check<'a, T, E> = Box<dyn FnOnce(bool) -> BoxFuture<'a, Result<Option<T>, E>> + Send + 'a>;

impl<T, E> Wait<'_, T, E> {
    /// Sets the response that a client gets while this wait has no result, also after an error of
    /// the check. Default: a 202 with the [reference](Steps::reference), such as
    /// `{"reference":"order 17","status":"pending"}`.
    ///
    /// The response gets the header `X-Idempotent-Unfinished`, and is not stored. A retry checks
    /// again, and gets this response or the final one.
    ///
    /// The status must be 2xx. With another status the client gets a 500, and the wait goes on.
    pub fn meanwhile(mut self, response: impl IntoResponse) -> Self {
        self.meanwhile = Some(response.into_response());
        self
    }
}

impl<T: Serialize + DeserializeOwned, E: Into<BoxError>> Wait<'_, T, E> {
    async fn run(self) -> Result<T, StepError> {
        let mut step = CurrentStep::begin(self.steps, self.step)?;
        if step.is_replay {
            return step.end_with_result();
        }
        // `wake` sees only a stored wait. So a wake-up before this write needs no flag.
        if step.steps.journal.waiting_step().is_none() {
            step.notify(Point::BeforeWait);
            step.write().await?;
        }
        let began_at = step.step.first_try.unwrap_or_default();
        let late_at = began_at.saturating_add(step.step.patience_ms);
        let is_late = step.steps.journal.read_at >= late_at;
        let meanwhile = self.meanwhile.unwrap_or_else(|| pending(step.steps));
        {
            let mut state = step.steps.attempt.state.lock();
            state.meanwhile = Some(meanwhile);
            state.late_at = (!is_late).then_some(late_at);
        }

        step.notify(Point::BeforeEffect);
        let limit = step.steps.request.engine.settings.workflows.call_timeout;
        let check = async { (self.check)(is_late).await }.instrument(step.span.handle());
        match timeout(limit, check).await {
            Ok(Ok(Some(result))) => step.set_result(&result)?,
            Ok(Ok(None)) => {
                step.notify(Point::NotYet);
                return Err(step.error(StepErrorKind::Waiting, "has no result yet"));
            }
            Ok(Err(error)) => return Err(step.failed(error)),
            Err(_) => {
                let message = "has a check that took longer than `call_timeout`";
                return Err(step.error(StepErrorKind::Timeout, message));
            }
        }
        step.steps.attempt.state.lock().meanwhile = None;
        step.read_result::<T>()?;
        step.notify_result();
        step.step.last_try = None;
        step.write().await?;
        step.end_with_result()
    }
}

/// The default of [`Wait::meanwhile`].
fn pending(steps: &Steps) -> Response {
    let reference = &steps.journal.content.label.reference;
    let body = serde_json::json!({ "reference": reference, "status": "pending" });
    let headers = [(CONTENT_TYPE, "application/json")];
    (StatusCode::ACCEPTED, headers, body.to_string()).into_response()
}

impl<'a, T, E> IntoFuture for Wait<'a, T, E>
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

impl<T, E> fmt::Debug for Wait<'_, T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wait")
            .field("name", &self.step.name)
            .field("patience", &clock::from_millis(self.step.patience_ms))
            .finish_non_exhaustive()
    }
}
