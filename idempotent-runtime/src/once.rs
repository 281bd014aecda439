//! Async work that runs once for its key, without an HTTP request.

use std::{fmt, sync::Arc, time::Duration};

use axum::http::StatusCode;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    clock::FOREVER,
    detached::Detached,
    engine::{Admission, Engine, Lease, Policy, Rejection, Request, StoreClaim, admit},
    error::describe_json_error,
    key::{Comparison, Fingerprint, Part, Scope, StorageKey},
};

/// Work that runs once for its key: see
/// [`IdempotencyRuntime::once`](crate::IdempotencyRuntime::once). It begins when you `.await` this
/// value.
#[must_use = "the work begins when you `.await` it"]
pub struct RunOnce<F> {
    engine: Arc<Engine>,
    key: Scope,
    policy: Policy,
    work: F,
}

impl<F> RunOnce<F> {
    pub(crate) fn new(engine: &Arc<Engine>, name: &str, retention: Duration, work: F) -> Self {
        Self {
            engine: Arc::clone(engine),
            key: scope(name),
            policy: Policy {
                retention: retention.min(FOREVER),
                ..Policy::new(&engine.settings, "IdempotencyRuntime::once", FOREVER)
            },
            work,
        }
    }

    /// How long to wait while another call runs the work. After that, the result is
    /// [`OnceError::StillRunning`]. Any duration is allowed. Default: until the work ends.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.policy.wait = wait.min(FOREVER);
        self
    }
}

impl<F> fmt::Debug for RunOnce<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RunOnce").finish_non_exhaustive()
    }
}

impl<T, E, F, Fut> IntoFuture for RunOnce<F>
where
    T: Serialize + DeserializeOwned + Send + 'static,
    E: Send + 'static,
    F: FnOnce() -> Fut + Send + 'static,
    Fut: Future<Output = Result<T, E>> + Send + 'static,
{
    type Output = Result<T, OnceError<E>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let key = self.key.digest(None);
        // Work has no payload, so it counts as a request with an empty path and an empty body.
        let fingerprint = Fingerprint::of(&[b""], None, &[], &[], Comparison::Literal);
        let request = Request::new(
            self.engine,
            key,
            self.key,
            fingerprint,
            self.policy,
            Arc::new(StoreClaim),
        );
        Box::pin(async move {
            match admit(&request).await {
                // `Detached` lets the work finish even if this future is dropped.
                Admission::Run(lease) => Detached::new(run(request, lease, self.work)).await,
                Admission::Replay(record) => {
                    read(key, record.body()).ok_or(OnceError::ResultUnavailable)
                }
                Admission::Reject(Rejection::InFlight) => Err(OnceError::StillRunning),
                Admission::Reject(_) => Err(OnceError::StoreUnavailable),
            }
        })
    }
}

fn scope(name: &str) -> Scope {
    let mut scope = Scope::new();
    scope.push_key(Part::Work, name.as_bytes());
    scope
}

#[cfg(feature = "operator")]
pub(crate) fn storage_key(name: &str) -> StorageKey {
    scope(name).digest(None)
}

async fn run<T: Serialize + DeserializeOwned, E, Fut: Future<Output = Result<T, E>>>(
    request: Arc<Request>,
    mut lease: Lease,
    work: impl FnOnce() -> Fut,
) -> Result<T, OnceError<E>> {
    let value = match work().await {
        Ok(value) => value,
        Err(error) => {
            lease.release().await;
            return Err(OnceError::Failed(error));
        }
    };
    let stored = store(&request, lease, value).await;
    stored.ok_or(OnceError::ResultUnavailable)
}

/// Stores the result of the work as JSON. The first caller also gets the value as read back from
/// this JSON, so a type that does not survive storing fails in its first test.
pub(crate) async fn store<T: Serialize + DeserializeOwned>(
    request: &Request,
    mut lease: Lease,
    value: T,
) -> Option<T> {
    lease.record_success(StatusCode::OK, Box::default());
    let limit = request.engine.settings.max_response_bytes;
    let json = serde_json::to_vec(&value)
        .ok()
        .filter(|json| json.len() <= limit)
        .map(Bytes::from);
    match lease.complete(json.clone()).await {
        // This run had lost its claim, and another one has succeeded first.
        Ok(Some(first)) => read(request.key, first.body()),
        _ => read(request.key, json.as_ref()),
    }
}

/// Returns `None`, and logs why, if the result is not available.
pub(crate) fn read<T: DeserializeOwned>(key: StorageKey, json: Option<&Bytes>) -> Option<T> {
    let Some(json) = json else {
        tracing::error!(
            %key,
            "the result of `once` or `handle_rpc` was not stored: check whether the store was full \
             or slow when the work ended. Otherwise return a value that can be written as JSON \
             within `max_response_bytes`"
        );
        return None;
    };
    let result = serde_json::from_slice(json).inspect_err(|error| {
        tracing::error!(
            %key,
            error = %describe_json_error(error),
            "the result of `once` or `handle_rpc` cannot be read back from its JSON: change its \
             type so that it can"
        );
    });
    result.ok()
}

/// Why [`IdempotencyRuntime::once`](crate::IdempotencyRuntime::once) returned no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OnceError<E> {
    /// The work has failed with this error. Its key is free, so the next call runs the work again.
    /// That can be a call that is already waiting.
    #[error("{0}")]
    Failed(E),
    /// The work has no result yet. Either another call is still running it, or the store failed
    /// while this call was waiting, or more than 1,000 calls are waiting. Try again later.
    #[error("the work has no result yet, because another call still runs it")]
    StillRunning,
    /// This call did not run the work, because the store cannot be used, or because `max_in_flight`
    /// handlers are running. An earlier call may have run it. Try again later.
    #[error("this call did not run the work: the store cannot be used, or too many handlers run")]
    StoreUnavailable,
    /// The work has succeeded, but its result is too large, did not fit into the store, or cannot
    /// be written as JSON and read back. The work does not run again before the end of its
    /// retention.
    #[error("the work has succeeded, but its result is not available")]
    ResultUnavailable,
}
