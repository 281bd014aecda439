//! Steps of a handler that are not repeated once they have succeeded.

use std::{sync::Arc, time::Duration};

use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;
use scopeguard::guard;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    binding::Binding,
    context::{IdempotencyContext, KeyedRun},
    problem::Problem,
};
use crate::{
    engine::{Policy, Refusal, Request},
    once::{self, NoResult, run_or_replay},
    settings::MAX_RETENTION,
};

impl IdempotencyContext {
    /// Runs one step of the handler, such as a call to a payment provider. If the handler fails
    /// later, or its process dies, a retry gets the stored result of the step, and goes on from
    /// there.
    ///
    /// **Send the key to the provider.** `run` gets a key that is the same on every retry. If the
    /// process dies while the step runs, the step runs again, and only this key keeps the provider
    /// from charging twice.
    ///
    /// ```
    /// use axum::Json;
    /// use idempotent_runtime::{IdempotencyContext, StepError, idempotent};
    ///
    /// # async fn charge(_: String, _: u64) -> Result<String, std::io::Error> { Ok("ch_1".to_owned()) }
    /// # async fn send_receipt(_: String, _: &str) -> Result<(), std::io::Error> { Ok(()) }
    /// #[idempotent(required)]
    /// async fn pay(context: IdempotencyContext, Json(amount): Json<u64>) -> Result<String, StepError<std::io::Error>> {
    ///     let charge = context.step("charge", |key| charge(key, amount)).await?;
    ///     context.step("receipt", |key| send_receipt(key, &charge)).await?;
    ///     Ok(charge)
    /// }
    /// ```
    ///
    /// From the first step on, the idempotency key belongs to this request: a retry with another
    /// body gets a 422, even if the handler has failed. All results expire together, a week after
    /// the first step began. A retry after that is a new request. If the client has sent no key,
    /// the step just runs, with a random key.
    ///
    /// Each step of a handler needs a `name` of its own. Call this only in the handler: in an
    /// extractor, the key of the request is not known yet.
    ///
    /// # Errors
    ///
    /// See [`StepError`]. It is a response, so `?` works in a handler.
    pub fn step<'a, T, E, F, Fut>(&'a self, name: &'a str, run: F) -> Step<'a, F, E>
    where
        T: Serialize + DeserializeOwned,
        F: FnOnce(String) -> Fut,
        Fut: Future<Output = Result<T, E>>,
    {
        Step {
            context: self,
            name,
            run,
            is_unknown: None,
        }
    }
}

type IsUnknown<'a, E> = dyn Fn(&E) -> bool + Send + Sync + 'a;

/// A step of a handler: see [`IdempotencyContext::step`]. It begins when you `.await` this value.
#[must_use = "the step begins when you `.await` it"]
#[expect(
    missing_debug_implementations,
    reason = "functions of the user have no `Debug`"
)]
pub struct Step<'a, F, E> {
    context: &'a IdempotencyContext,
    name: &'a str,
    run: F,
    is_unknown: Option<Box<IsUnknown<'a, E>>>,
}

impl<'a, F, E> Step<'a, F, E> {
    /// Names the errors after which nobody knows whether the step has taken effect, such as a
    /// timeout. Such a step is not repeated: this call and each retry return
    /// [`StepError::OutcomeUnknown`]. The same happens if the step panics or is dropped before it
    /// ends, for example by a `timeout` around it. If the process dies, the unknown outcome cannot
    /// be stored, and the step runs again.
    pub fn unknown_if(mut self, is_unknown: impl Fn(&E) -> bool + Send + Sync + 'a) -> Self {
        self.is_unknown = Some(Box::new(is_unknown));
        self
    }
}

impl<'a, T, E, F, Fut> IntoFuture for Step<'a, F, E>
where
    T: Serialize + DeserializeOwned + Send + 'a,
    E: Send + 'a,
    F: FnOnce(String) -> Fut + Send + 'a,
    Fut: Future<Output = Result<T, E>> + Send + 'a,
{
    type Output = Result<T, StepError<E>>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let Self {
                context,
                name,
                run,
                is_unknown,
            } = self;
            if !context.begin_step(name) {
                return Err(StepError::misuse(format!(
                    "the step `{name}` runs already, or has succeeded in this request: keep this name for the first call, and use another name for each further call, such as `{name} 2`"
                )));
            }
            // This runs when the step ends, and also if its future is dropped.
            let mut has_succeeded = guard(false, |it| context.end_step(name, it));
            // The provider gets this key. It depends only on the request, so it stays the same if
            // the store loses its data.
            let key = context.child_key(&format!("step {name}"));
            let work = async { run(key).await };
            let result = match context.keyed_run() {
                Some(keyed) => run_with_key(keyed, name, work, is_unknown).await,
                None => work.await.map_err(|error| match is_unknown {
                    Some(is_unknown) if is_unknown(&error) => {
                        tracing::warn!(step = name, "nobody knows whether this step has taken effect: find it out before the request is sent again, because it has no idempotency key");
                        StepError::OutcomeUnknown
                    }
                    _ => StepError::Failed(error),
                }),
            };
            *has_succeeded = result.is_ok();
            result
        })
    }
}

/// Runs a step, unless an earlier attempt has stored its result.
async fn run_with_key<T: Serialize + DeserializeOwned, E>(
    keyed: &KeyedRun,
    name: &str,
    work: impl Future<Output = Result<T, E>>,
    is_unknown: Option<Box<IsUnknown<'_, E>>>,
) -> Result<T, StepError<E>> {
    if !keyed.request.can_have_steps() {
        return Err(StepError::misuse(format!(
            "the step `{name}` cannot run in a handler with `transaction` if both the transaction and the records of the runtime are in SQLite, which has only one writer: use PostgreSQL, or give `Builder::store` another store, and the SQLite store to `Builder::transactions`"
        )));
    }
    let create = || Binding::create(keyed.runtime.engine.store(), &keyed.request);
    let binding = keyed.binding.get_or_try_init(create).await;
    let binding = binding.map_err(|refusal| match refusal {
        Refusal::KeyReused => StepError::KeyReused,
        _ => StepError::StoreUnavailable,
    })?;
    let max_result_bytes = keyed.runtime.settings.max_response_bytes;
    let run = |lease| once::run(lease, max_result_bytes, work, is_unknown);
    let result = run_or_replay(step_request(keyed, binding, name), run).await;
    result.map_err(|why| match why {
        NoResult::Failed(error) => StepError::Failed(error),
        NoResult::Refused(Refusal::OutcomeUnknown) => {
            tracing::warn!(step = name, "nobody knows whether this step has taken effect: find it out, and call `IdempotencyRuntime::resolve` with the name of the step");
            StepError::OutcomeUnknown
        }
        NoResult::Unavailable => StepError::ResultUnavailable,
        NoResult::Refused(Refusal::InFlight) => StepError::StillRunning,
        NoResult::Refused(_) => StepError::StoreUnavailable,
    })
}

fn step_request(keyed: &KeyedRun, binding: &Binding, name: &str) -> Arc<Request> {
    let Policy { lease, handler, .. } = keyed.request.policy;
    // If another attempt still runs this step, the handler waits for it, and may keep a connection
    // of the database meanwhile. So this is short.
    let wait = Duration::from_secs(1);
    let mut policy = Policy::new(&keyed.runtime.settings, handler, wait);
    policy.is_step = true;
    policy.retention = MAX_RETENTION;
    // A handler with `transaction` has no lease, because the database frees its claim after a
    // crash. Then the step uses the lease of the settings.
    if !lease.is_zero() {
        policy.lease = lease;
    }
    let engine = Arc::clone(&keyed.runtime.engine);
    Request::new(
        engine,
        binding.step(name),
        keyed.request.fingerprint,
        policy,
        None,
    )
}

/// Why a [step](IdempotencyContext::step) has no result. As a response, each variant is a problem
/// (RFC 9457).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StepError<E> {
    /// The step has failed with this error. A retry of the request runs the step again, and the
    /// provider gets the same key. As a response, this is a 502.
    #[error("{0}")]
    Failed(E),
    /// Nobody knows whether the step has taken effect: see [`Step::unknown_if`]. It does not run
    /// again.
    #[error("nobody knows whether the step has taken effect")]
    OutcomeUnknown,
    /// The step did not run, because a request with another body has begun steps with the same key.
    /// Usually the runtime refuses such a request before the handler runs.
    #[error("the idempotency key was used for another request")]
    KeyReused,
    /// The step did not run, because an earlier attempt still runs it. After a crash this lasts
    /// until the lease is over.
    #[error("the step did not run, because an earlier attempt still runs it")]
    StillRunning,
    /// The step did not run, because the store cannot be used.
    #[error("the step did not run, because the store cannot be used")]
    StoreUnavailable,
    /// The step has succeeded, but its result is too large, cannot be written as JSON, or was
    /// written by another release of your service. It does not run again.
    #[error("the step has succeeded, but its result is not available")]
    ResultUnavailable,
    /// The step cannot work as it is written. The text says what to change.
    #[error("{0}")]
    Misuse(String),
}

impl<E> StepError<E> {
    fn misuse(reason: String) -> Self {
        tracing::error!("a step of a handler did not run: {reason}");
        Self::Misuse(reason)
    }
}

impl<E> IntoResponse for StepError<E> {
    fn into_response(self) -> Response {
        let problem = match self {
            Self::Failed(_) => Problem::StepFailed,
            Self::OutcomeUnknown => Problem::Refused(Refusal::OutcomeUnknown),
            Self::KeyReused => Problem::Refused(Refusal::KeyReused),
            Self::StillRunning => Problem::Refused(Refusal::InFlight),
            Self::StoreUnavailable => Problem::Refused(Refusal::StoreUnavailable),
            Self::ResultUnavailable => Problem::StepWithoutResult,
            Self::Misuse(_) => Problem::SetupMistake,
        };
        let mut response = problem.response(None);
        // The settings of the runtime can change the form of an error response, but they are not
        // known here. So the code that calls the handler finds the problem in the extensions, and
        // writes the response again.
        response.extensions_mut().insert(problem);
        response
    }
}
