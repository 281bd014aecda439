//! A step that waits, such as for an approval or a timer.

use std::{fmt, time::Duration};

use axum::{
    BoxError,
    http::{StatusCode, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
};
use futures_util::{FutureExt as _, future::BoxFuture};
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::timeout;

use super::{
    PendingWait, Steps,
    error::{StepError, StepErrorKind},
    registry::Point,
    step::{CurrentStep, RequestedStep},
};
use crate::{
    clock,
    journal::{StepKind, StepState},
};

impl Steps {
    /// Waits until `check` returns `Some`, or returns the result that an earlier attempt has
    /// stored. [`wake`](crate::IdempotencyRuntime::wake) makes the wait check now. For a payment, use
    /// [`wait_for_payment`](Self::wait_for_payment).
    ///
    /// `check` reads the current state from its source, such as a row of your database, and must
    /// have no effect. The [`input`](Steps#the-input-of-a-step) is the id of what it reads. After
    /// `Ok(None)` the attempt ends, and the workflow holds no task, connection or lease until its
    /// next check. After an `Err`, the check is repeated with the usual backoff. A check is
    /// cancelled after the [`call_timeout`](crate::workflow::WorkflowSettings::call_timeout).
    ///
    /// Only the check ends a wait, so `late_after` is not a timeout. The argument of `check` is
    /// `is_late`: it is true once `late_after` has passed since this wait began, on the store's
    /// clock. An operator's [cancel](crate::operator::OperatorHandle::cancel) does not end the wait.
    ///
    /// ```
    /// # use std::{io, time::Duration};
    /// # use idempotent_runtime::workflow::{StepError, Steps};
    /// # async fn read_decision(_: u64) -> io::Result<Option<bool>> { Ok(None) }
    /// /// A request that nobody has approved within three days counts as rejected.
    /// async fn is_approved(steps: &mut Steps, request: u64) -> Result<bool, StepError> {
    ///     let check = async move |is_late: bool| {
    ///         let decision = read_decision(request).await?;
    ///         Ok::<_, io::Error>(decision.or(is_late.then_some(false)))
    ///     };
    ///     steps
    ///         .wait("approval", &request, Duration::from_hours(72), check)
    ///         .await
    /// }
    /// ```
    ///
    /// The first check is made at once. The interval before each further check is about half of the
    /// time waited so far, but at least 5 seconds and at most an hour, so a day of waiting costs
    /// about 40 checks. There is also a check at the moment when `late_after` ends. A wake-up adds
    /// one check, and up to three more within a minute. A client's retry adds no check. For tests,
    /// a [`worker_interval`](crate::workflow::WorkflowSettings::worker_interval) below 5 seconds
    /// replaces the 5-second minimum.
    ///
    /// A wait is one step of the journal, however often it checks. It keeps the `late_after` of its
    /// first attempt. Two waits may have the same name.
    ///
    /// # Errors
    ///
    /// [`Waiting`](StepErrorKind::Waiting) after `Ok(None)`: return it with `?`, because no further
    /// step may begin. Otherwise the same as [`value`](Self::value).
    pub fn wait<'a, T, E, Fut>(
        &'a mut self,
        name: &str,
        input: &(impl Serialize + ?Sized),
        late_after: Duration,
        check: impl FnOnce(bool) -> Fut + Send + 'a,
    ) -> Wait<'a, T, E>
    where
        T: Serialize + DeserializeOwned,
        E: Into<BoxError>,
        Fut: Future<Output = Result<Option<T>, E>> + Send + 'a,
    {
        let check = |moment: Moment| check(moment.is_late).boxed();
        Wait::new(self, name, input, late_after, Box::new(check))
    }
}

/// A wait, with its options. Returned by [`Steps::wait`] and [`Steps::wait_for_payment`].
#[must_use = "the wait begins when you `.await` it"]
pub struct Wait<'a, T, E> {
    steps: &'a mut Steps,
    requested: RequestedStep,
    check: Check<'a, T, E>,
    pending_response: Option<Response>,
}

type Check<'a, T, E> = Box<dyn FnOnce(Moment) -> BoxFuture<'a, Result<Option<T>, E>> + Send + 'a>;

/// What is known about a workflow when a check begins.
#[derive(Clone, Copy)]
pub(super) struct Moment {
    pub(super) is_late: bool,
    pub(super) is_cancelled: bool,
}

impl<'a, T, E> Wait<'a, T, E> {
    pub(super) fn new(
        steps: &'a mut Steps,
        name: &str,
        input: &(impl Serialize + ?Sized),
        late_after: Duration,
        check: Check<'a, T, E>,
    ) -> Self {
        let mut requested = RequestedStep::new(steps, StepKind::Wait, name, input);
        requested.step.late_after_ms = clock::to_millis(late_after);
        requested.step.state = StepState::Waiting;
        Self {
            steps,
            requested,
            check,
            pending_response: None,
        }
    }

    /// Sets the response that a client gets while this wait has no result, even after the check has
    /// failed. Default: a 202 with the [reference](Steps::set_reference), such as
    /// `{"reference":"order 17","status":"pending"}`.
    ///
    /// The response gets the header `X-Idempotent-Unfinished`, and is not stored. A retry gets it
    /// again until the wait has a result. A retry runs the check only if one is due anyway, so to
    /// end the wait sooner, let the provider's webhook call
    /// [`wake`](crate::IdempotencyRuntime::wake).
    ///
    /// The status must be 2xx. With another status the client gets a 500, and the wait goes on.
    pub fn pending_response(mut self, response: impl IntoResponse) -> Self {
        self.pending_response = Some(response.into_response());
        self
    }
}

impl<T: Serialize + DeserializeOwned, E: Into<BoxError>> Wait<'_, T, E> {
    async fn run(self) -> Result<T, StepError> {
        let mut step = CurrentStep::begin(self.steps, self.requested).await?;
        if step.is_replay {
            return step.end_with_result();
        }
        // `wake` sees only a stored wait. So a wake-up before this write needs no flag.
        if step.steps.journal.waiting_step().is_none() {
            step.notify(Point::BeforeWait);
            step.write().await?;
        }
        let began_at = step.step.first_try.unwrap_or_default();
        let late_at = began_at.saturating_add(step.step.late_after_ms);
        let is_late = step.steps.journal.read_at >= late_at;
        let moment = Moment {
            is_late,
            is_cancelled: step.steps.journal.is_cancelled(),
        };
        let response = self.pending_response.unwrap_or_else(|| pending(step.steps));
        step.steps.pending_wait = Some(PendingWait {
            response: Mutex::new(response),
            late_at: (!is_late).then_some(late_at),
        });
        if step.steps.attempt.is_read_only() {
            return Err(step.error(StepErrorKind::Waiting, "has no result yet"));
        }

        step.notify(Point::BeforeEffect);
        let limit = step.steps.request.engine.settings.workflows.call_timeout;
        let check = step.scope(async { (self.check)(moment).await });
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
        step.steps.pending_wait = None;
        step.read_result::<T>()?;
        step.notify_result();
        step.step.last_try = None;
        step.write().await?;
        step.end_with_result()
    }
}

/// The default of [`Wait::pending_response`].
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
        let step = &self.requested.step;
        f.debug_struct("Wait")
            .field("name", &step.name)
            .field("late_after", &clock::from_millis(step.late_after_ms))
            .finish_non_exhaustive()
    }
}
