//! The future that an `#[idempotent(workflow)]` function returns.

use std::{
    fmt,
    marker::PhantomData,
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use axum::{http::HeaderValue, response::Response};
use futures_util::future::BoxFuture;

use super::{
    Idempotent, Options,
    extract::Key,
    future::HandlerResponse,
    macro_support::{FromArguments, HandlerCall},
    problem::Problem,
    replay::replay,
    request::KeyedRequest,
    run::{run_with_key, without_release},
};
use crate::{
    engine::{Lease, Rejection, Request},
    error::OneLine,
    journal::WEEK,
    key::KeySource,
    openapi::{RequiredKey, WithWorkflow},
    protocol::{UNFINISHED_HEADER, remove_own_headers},
    runtime::Runtime,
    workflow::{
        Attempt, FailureKind, Finished, IntoWorkflow, JournalDraft, OpenError, StepErrorKind,
        Workflow,
    },
};

/// Like [`HandlerFuture`](super::HandlerFuture), for a handler with the option `workflow`. It runs
/// the handler and then its workflow. If an earlier attempt has left the workflow unfinished, a
/// retry skips the handler and continues the workflow.
#[must_use = "futures do nothing unless you `.await` or poll them"]
pub struct WorkflowFuture<F, D = RequiredKey> {
    state: State<F>,
    marker: PhantomData<fn() -> D>,
}

enum State<F> {
    /// The first poll begins the request, or returns the response that rejects it.
    Waiting(Result<WorkflowRequest, Response>, Pin<Box<F>>),
    Running(BoxFuture<'static, Response>),
    /// The request was rejected. Also the state during a poll.
    Ended,
}

/// Runs a handler, and prepares the journal of its workflow. The outer error is the response with
/// which the handler has rejected the request. This type is not generic, so the code that runs it
/// is compiled once, and not for each handler.
type Opening = BoxFuture<'static, Result<Result<JournalDraft, OpenError>, Response>>;

struct WorkflowRequest {
    request: Arc<Request>,
    keyed: Box<KeyedRequest>,
    attempt: Arc<Attempt>,
}

impl<F: Future, D> WorkflowFuture<F, D> {
    /// For unit tests: returns the future of the handler itself, which returns the workflow and
    /// does not run it.
    ///
    /// # Panics
    ///
    /// If this `WorkflowFuture` was polled before.
    #[expect(clippy::panic, reason = "documented, and only for tests")]
    #[must_use]
    pub fn into_inner(self) -> Pin<Box<F>> {
        let State::Waiting(_, handler) = self.state else {
            panic!(
                "`WorkflowFuture::into_inner` was called too late: call it before you poll the \
                 `WorkflowFuture`"
            );
        };
        handler
    }

    /// See [`HandlerFuture::new`](super::HandlerFuture::new).
    #[doc(hidden)]
    pub fn new<L, const K: bool>(
        options: &Options<'_>,
        last: Idempotent<L, K>,
        call: impl FnOnce(L, bool) -> HandlerCall<F>,
    ) -> Self {
        let call = call(last.inner, matches!(last.key, Key::Present(_)));
        let start = WorkflowRequest::new(options, last.key, call.values);
        Self {
            state: State::Waiting(start, call.future),
            marker: PhantomData,
        }
    }
}

impl<F, D> Future for WorkflowFuture<F, D>
where
    F: Future<Output: IntoWorkflow> + Send + 'static,
{
    type Output = HandlerResponse<<F::Output as IntoWorkflow>::Response, WithWorkflow<D>>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let state = mem::replace(&mut self.state, State::Ended);
        let mut running = match state {
            State::Waiting(start, handler) => {
                let require = WorkflowRequest::require::<<F::Output as IntoWorkflow>::Workflow>;
                let start = match start.and_then(require) {
                    Ok(start) => start,
                    Err(response) => return Poll::Ready(HandlerResponse::new(response)),
                };
                let handler = start.open_with(handler);
                start.run(handler)
            }
            State::Running(running) => running,
            #[expect(clippy::panic, reason = "as an `async fn` does")]
            State::Ended => panic!("`WorkflowFuture` was polled after it had completed"),
        };
        let response = running.as_mut().poll(cx);
        self.state = State::Running(running);
        response.map(HandlerResponse::new)
    }
}

impl<F, D> fmt::Debug for WorkflowFuture<F, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WorkflowFuture").finish_non_exhaustive()
    }
}

impl WorkflowRequest {
    fn new(options: &Options<'_>, key: Key, values: FromArguments) -> Result<Self, Response> {
        let options = &Options {
            workflow: true,
            required: true,
            // The provider keys of its steps must not come back within their week.
            retention: Some(WEEK),
            ..*options
        };
        let Some(mut keyed) = key.resolve(options, values.key, values.compared)? else {
            let mistake = "it has no idempotency key: route the handler with POST, PUT, PATCH or \
                DELETE, or add the option `key`. A unit test calls `into_inner`";
            return Err(misconfigured(options.handler, None, mistake));
        };
        let attempt = Attempt::for_request(&keyed.runtime.workflows);
        let request =
            keyed.identify(options, values.subject.as_ref(), Arc::clone(&attempt) as _)?;
        if request.scope.individual_caller().is_some() && request.scope.subject().is_none() {
            let mistake = "its caller is identified by a token or an address, which can change \
                before a retry: add the option `subject`, such as `subject = user.id`, or \
                `shared_scope`";
            return Err(misconfigured(
                options.handler,
                Some(&keyed.runtime),
                mistake,
            ));
        }
        Ok(Self {
            request,
            keyed,
            attempt,
        })
    }

    /// Fails if the runtime could not continue a `W`.
    fn require<W: Workflow>(self) -> Result<Self, Response> {
        let runtime = &self.keyed.runtime;
        if let Err(mistake) = runtime.workflows.require::<W>() {
            return Err(misconfigured(
                self.request.policy.handler,
                Some(runtime),
                &mistake,
            ));
        }
        runtime.workflows.start_worker(&runtime.engine);
        Ok(self)
    }

    fn open_with<F>(&self, handler: Pin<Box<F>>) -> Opening
    where
        F: Future<Output: IntoWorkflow> + Send + 'static,
    {
        let (attempt, request) = (Arc::clone(&self.attempt), Arc::clone(&self.request));
        Box::pin(async move { Ok(attempt.open(&request, &handler.await.into_workflow()?)) })
    }

    fn run(self, handler: Opening) -> BoxFuture<'static, Response> {
        let Self {
            request,
            keyed,
            attempt,
        } = self;
        let rejected = Arc::clone(&attempt);
        let reference = move || rejected.reference();
        let run = |request, lease, keyed| run(request, lease, keyed, attempt, handler);
        Box::pin(run_with_key(request, keyed, reference, run))
    }
}

async fn run(
    request: Arc<Request>,
    mut lease: Lease,
    keyed: Box<KeyedRequest>,
    attempt: Arc<Attempt>,
    handler: Opening,
) -> Response {
    let replay = |record: &_| {
        replay(
            record,
            &keyed.accept_encoding,
            &keyed.runtime,
            keyed.metrics,
        )
    };
    let problem =
        |problem: Problem<'_>| problem.response_with(Some(&keyed.runtime), attempt.reference());
    let opened = if let Some(draft) = attempt.continued_journal() {
        // Its arguments may hold a connection of the pool, which a transaction step needs.
        drop(handler);
        Ok(draft)
    } else {
        handler.await.and_then(|opened| {
            opened.map_err(|error| reject_input(&error, &request, &keyed.runtime))
        })
    };
    let draft = match opened {
        Ok(draft) => draft,
        Err(mut response) => {
            // The handler may pass on the response of another service, but this one is no replay.
            let replay_header = &keyed.runtime.settings().replay_header;
            response.headers_mut().remove(replay_header);
            let claim = lease.running_claim();
            return match lease.release().await {
                Some(record) => replay(&record),
                // The handler may have seen the effects of another attempt, such as an empty cart.
                None if attempt.is_overtaken() || claim.is_some_and(|claim| claim.is_lost()) => {
                    unfinished(problem(Problem::of_rejection(
                        Rejection::InFlight,
                        keyed.key_source,
                    )))
                }
                None => without_release(response),
            };
        }
    };
    match attempt.run(&request, lease, draft).await {
        Ok(Finished::Response(response)) => response,
        Ok(Finished::Replay(record)) => replay(&record),
        Err(end) => unfinished(match end.pending_response {
            Some(response) => pending(response, &request, &keyed.runtime),
            None => problem(problem_of(end.failure.kind, keyed.key_source)),
        }),
    }
}

fn unfinished(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert(UNFINISHED_HEADER, HeaderValue::from_static("true"));
    response
}

/// Checks the response that the workflow has set for a wait.
fn pending(mut response: Response, request: &Request, runtime: &Runtime) -> Response {
    if !response.status().is_success() {
        let mistake = format!(
            "the response of `pending_response` has the status {}: use a 2xx, such as 202",
            response.status()
        );
        return misconfigured(request.policy.handler, Some(runtime), &mistake);
    }
    remove_own_headers(response.headers_mut(), runtime.settings());
    response
}

fn reject_input(error: &OpenError, request: &Request, runtime: &Runtime) -> Response {
    let handler = request.policy.handler;
    match error {
        OpenError::TooLarge => {
            tracing::warn!(
                key = %request.key,
                handler,
                "a request gets a 413, because {error}"
            );
            Problem::InputTooLarge.response(Some(runtime))
        }
        OpenError::Invalid(_) | OpenError::Changed(_) => {
            misconfigured(handler, Some(runtime), &error.to_string())
        }
    }
}

fn misconfigured(handler: &str, runtime: Option<&Runtime>, mistake: &str) -> Response {
    tracing::error!(
        handler,
        "a request to a handler with the option `workflow` gets a 500, because {}",
        OneLine(mistake)
    );
    Problem::Misconfigured.response(runtime)
}

fn problem_of(failure: FailureKind, key_source: KeySource) -> Problem<'static> {
    let rejected = |rejection| Problem::of_rejection(rejection, key_source);
    let step = match failure {
        FailureKind::Step(step) => step,
        FailureKind::Workflow | FailureKind::Panic => return Problem::WorkflowFailed,
        FailureKind::NotClosed(rejection) => return rejected(rejection),
    };
    match step {
        StepErrorKind::Waiting
        | StepErrorKind::Failed
        | StepErrorKind::Timeout
        | StepErrorKind::ShuttingDown => Problem::WorkflowFailed,
        StepErrorKind::OutcomeUnknown => rejected(Rejection::OutcomeUnknown),
        StepErrorKind::Diverged => Problem::StepsDiverged,
        StepErrorKind::LeaseLost => rejected(Rejection::InFlight),
        StepErrorKind::StoreUnavailable => rejected(Rejection::StoreUnavailable),
        StepErrorKind::JournalFull => rejected(Rejection::WorkflowParked),
        StepErrorKind::InvalidResult | StepErrorKind::Misuse => Problem::Misconfigured,
    }
}
