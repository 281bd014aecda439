//! Async work that runs once for its key, without an HTTP request.

use std::{sync::Arc, time::Duration};

use axum::http::StatusCode;
use bytes::Bytes;
use futures_util::{TryFutureExt as _, future::BoxFuture};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    engine::{Admission, Detached, Engine, Lease, Policy, Refusal, Request, admit},
    fingerprint::Fingerprint,
    settings::{MAX_RETENTION, OnLostRun, Settings},
    storage_key::{Part, Scope},
};

/// Without [`RunOnce::wait`], other calls wait until the work ends, however long it takes. One year
/// stands for no limit.
const NO_LIMIT: Duration = Duration::from_hours(365 * 24);

/// Work that runs once for its key: see
/// [`IdempotencyRuntime::once`](crate::IdempotencyRuntime::once). It begins when you `.await` this
/// value.
#[must_use = "the work begins when you `.await` it"]
#[expect(
    missing_debug_implementations,
    reason = "most futures do not implement `Debug`"
)]
pub struct RunOnce<F> {
    engine: Arc<Engine>,
    key: Scope,
    policy: Policy,
    max_result_bytes: usize,
    work: F,
}

impl<F> RunOnce<F> {
    pub(crate) fn new(engine: &Arc<Engine>, settings: &Settings, name: &str, work: F) -> Self {
        let mut key = Scope::new();
        key.push(Part::Work, name.as_bytes());
        let policy = Policy::new(settings, "IdempotencyRuntime::once", NO_LIMIT);
        let max_result_bytes = settings.max_response_bytes;
        Self {
            engine: Arc::clone(engine),
            key,
            policy,
            max_result_bytes,
            work,
        }
    }

    /// How long the key stays taken after a success, at most 7 days. Default: the setting
    /// [`retention`](Settings::retention) of the runtime.
    pub fn retention(mut self, retention: Duration) -> Self {
        self.policy.retention = retention.min(MAX_RETENTION);
        self
    }

    /// How long to wait while another call runs the work. After that, the result is
    /// [`OnceError::StillRunning`]. Default: until the work ends.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.policy.wait = wait.min(NO_LIMIT);
        self
    }

    /// What happens if the process died while the work ran. By default the work runs again. With
    /// [`OnLostRun::Unknown`], the result is [`OnceError::ResultUnavailable`] until the retention
    /// ends, because the work may have succeeded.
    pub fn on_lost_run(mut self, on_lost_run: OnLostRun) -> Self {
        self.policy.on_lost_run = on_lost_run;
        self
    }
}

impl<T, E, F> IntoFuture for RunOnce<F>
where
    T: Serialize + DeserializeOwned + Send + 'static,
    E: Send + 'static,
    F: Future<Output = Result<T, E>> + Send + 'static,
{
    type Output = Result<T, OnceError<E>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let key = self.key.digest(None, None);
        let fingerprint = Fingerprint::of(&[], None, &[], &[], false);
        let request = Request::new(self.engine, key, fingerprint, self.policy, None);
        let (limit, work) = (self.max_result_bytes, self.work);
        // `Detached` lets the work finish even if this future is dropped.
        let run = move |lease| Detached::new(run(lease, limit, work, None::<fn(&E) -> bool>));
        Box::pin(run_or_replay(request, run).map_err(|why| match why {
            NoResult::Failed(error) => OnceError::Failed(error),
            NoResult::Refused(Refusal::InFlight) => OnceError::StillRunning,
            NoResult::Unavailable | NoResult::Refused(Refusal::OutcomeUnknown) => {
                OnceError::ResultUnavailable
            }
            NoResult::Refused(_) => OnceError::StoreUnavailable,
        }))
    }
}

/// Why a step, or the work of `IdempotencyRuntime::once`, has no result.
pub(crate) enum NoResult<E> {
    Failed(E),
    /// The work has succeeded, but its result was not stored, or cannot be read.
    Unavailable,
    Refused(Refusal),
}

pub(crate) async fn run_or_replay<T: DeserializeOwned, E, F>(
    request: Arc<Request>,
    run: impl FnOnce(Lease) -> F,
) -> Result<T, NoResult<E>>
where
    F: Future<Output = Result<T, NoResult<E>>>,
{
    match admit(&request).await {
        Admission::Run(lease) => run(lease).await,
        Admission::Replay(record) => read(record.body.as_deref()),
        Admission::Refuse(refusal) => Err(NoResult::Refused(refusal)),
    }
}

/// Runs the work and stores its result as JSON.
///
/// `is_unknown` says after which errors the work may have taken effect. The work does not run again
/// after such an error, and also not if its run was cut off, because this future was dropped.
/// Without `is_unknown`, it runs again in both cases.
pub(crate) async fn run<T: Serialize + DeserializeOwned, E>(
    mut lease: Lease,
    max_result_bytes: usize,
    work: impl Future<Output = Result<T, E>>,
    is_unknown: Option<impl Fn(&E) -> bool>,
) -> Result<T, NoResult<E>> {
    lease.is_unknown_if_dropped = is_unknown.is_some();
    let result = work.await;
    let is_unknown = matches!((&result, is_unknown), (Err(error), Some(judge)) if judge(error));
    lease.is_unknown_if_dropped = false;
    let value = match result {
        Ok(value) => value,
        Err(_) if is_unknown => {
            lease.record_unknown();
            drop(lease.complete(None).await);
            return Err(NoResult::Refused(Refusal::OutcomeUnknown));
        }
        Err(error) => {
            lease.release().await;
            return Err(NoResult::Failed(error));
        }
    };
    lease.record_success(StatusCode::OK, Box::default());
    let json = serde_json::to_vec(&value)
        .ok()
        .filter(|json| json.len() <= max_result_bytes);
    let is_stored = json.is_some();
    match lease.complete(json.map(Bytes::from)).await {
        // This run had lost its claim, and another one has succeeded first.
        Ok(Some(first)) => read(first.body.as_deref()),
        _ if is_stored => Ok(value),
        _ => read(None),
    }
}

fn read<T: DeserializeOwned, E>(json: Option<&[u8]>) -> Result<T, NoResult<E>> {
    serde_json::from_slice(json.unwrap_or_default()).map_err(|error| {
        tracing::error!(%error, "the result of a step or of `once` is not available: it was too large, could not be written as JSON, or was written by another release of the service");
        NoResult::Unavailable
    })
}

/// Why [`IdempotencyRuntime::once`](crate::IdempotencyRuntime::once) returned no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OnceError<E> {
    /// The work has failed with this error. Its key is free, so another call runs the work again,
    /// also one that waits already.
    #[error("{0}")]
    Failed(E),
    /// The work has no result yet. Another call still runs it, the store has failed while this call
    /// waited, or more than `max_waiters_per_key` calls wait. Try again later.
    #[error("the work has no result yet, because another call still runs it")]
    StillRunning,
    /// The work did not run, because the store cannot be used, or because `max_in_flight` handlers
    /// are running. Try again later.
    #[error("the work did not run: the store cannot be used, or too many handlers are running")]
    StoreUnavailable,
    /// The work has succeeded, but its result is too large, cannot be written as JSON, or was
    /// written by another release of your service. With [`OnLostRun::Unknown`] it may also mean
    /// that a process has died during the work, so nobody knows whether it has succeeded. The work
    /// does not run again before the end of its retention.
    #[error("the work may have succeeded, but its result is not available")]
    ResultUnavailable,
}
