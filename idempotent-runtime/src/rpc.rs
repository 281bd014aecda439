//! Calls of gRPC methods, JSON-RPC methods, MCP tools and GraphQL mutations that take effect once.
//! See [`handle_rpc`](crate::IdempotencyRuntime::handle_rpc) and [the guide](crate::guide::rpc).

use std::{pin::pin, sync::Arc};

use serde::{Serialize, de::DeserializeOwned};

use crate::{
    detached::Detached,
    engine::{Admission, Engine, Lease, Policy, Rejection, Request, StoreClaim, admit},
    key::{Comparison, Fingerprint, IdempotencyKey, Part, Scope, Subject},
    once,
};

/// Validates a call, and computes its storage key and its fingerprint. Both are stored formats.
pub(crate) fn identify<E>(
    engine: &Arc<Engine>,
    name: &'static str,
    subject: &Subject,
    key: &str,
    input: &impl Serialize,
) -> Result<Arc<Request>, RpcError<E>> {
    let misconfigured = |reason| {
        tracing::error!(handler = name, "`handle_rpc` rejects a call: {reason}");
        RpcError::Misconfigured(reason)
    };
    let key = key.parse().and_then(IdempotencyKey::unless_placeholder);
    let key = key.map_err(|error| RpcError::InvalidKey(error.to_string()))?;
    let key = key.as_str().as_bytes();
    let subject = subject.untyped_name().ok_or_else(|| {
        misconfigured(
            "the subject is blank or `null`, but it must be the id of the verified caller",
        )
    })?;
    // The error of serde is left out, because it can quote the input.
    let json = serde_json::to_vec(input).map_err(|_| {
        misconfigured("the input cannot be serialized as JSON, so it needs a different type")
    })?;

    // A handler with the options `name`, `subject` and `key` has such a scope too. So the limit for
    // each caller, the shutdown and the operator's lookup treat the call like a request.
    let mut scope = Scope::new();
    scope.push(Part::Method, b"RPC");
    scope.push_key(Part::ArgumentKey, key);
    scope.set_subject(subject);
    let id = scope.digest(Some(name));
    let salt = [key, id.as_bytes()];
    let fingerprint = Fingerprint::of(&salt, None, &json, &[], Comparison::JsonValues);
    let policy = Policy::new(&engine.settings, name, engine.settings.wait);
    let (engine, holder) = (Arc::clone(engine), Arc::new(StoreClaim));
    Ok(Request::new(engine, id, scope, fingerprint, policy, holder))
}

pub(crate) async fn run_or_replay<T, E, Fut>(
    request: Arc<Request>,
    work: impl FnOnce() -> Fut + Send + 'static,
) -> Result<T, RpcError<E>>
where
    T: Serialize + DeserializeOwned + Send + 'static,
    E: Send + 'static,
    Fut: Future<Output = Result<T, E>> + Send + 'static,
{
    match admit(&request).await {
        // `Detached` lets the work finish even if the client cancels the call.
        Admission::Run(lease) => Detached::new(run(request, lease, work)).await,
        Admission::Replay(record) => {
            once::read(request.key, record.body()).ok_or(RpcError::ResultUnavailable)
        }
        Admission::Reject(Rejection::KeyReused) => Err(RpcError::KeyReused),
        Admission::Reject(Rejection::InFlight) => Err(RpcError::StillRunning),
        Admission::Reject(_) => Err(RpcError::Unavailable),
    }
}

async fn run<T: Serialize + DeserializeOwned, E, Fut: Future<Output = Result<T, E>>>(
    request: Arc<Request>,
    mut lease: Lease,
    work: impl FnOnce() -> Fut,
) -> Result<T, RpcError<E>> {
    let result = match request.watch(pin!(work())).await {
        Ok(value) => once::store(&request, lease, value).await,
        Err(error) => match lease.release().await {
            // This run had lost its claim, and a duplicate has succeeded. After an error, the
            // client could repeat the operation with a new key.
            Some(record) => once::read(request.key, record.body()),
            None => return Err(RpcError::Failed(error)),
        },
    };
    result.ok_or(RpcError::ResultUnavailable)
}

/// Why [`handle_rpc`](crate::IdempotencyRuntime::handle_rpc) returned no result.
///
/// Except for `Failed` and `Misconfigured`, the messages are written for the client, and contain no
/// data of any call. [The guide](crate::guide::rpc#errors) has the gRPC status for each variant.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RpcError<E> {
    /// The work has failed with this error, and this call has released the key. The next call runs
    /// the work again, with any input.
    ///
    /// Another attempt with the same key can still succeed: a duplicate that was waiting, or one
    /// that took the key over while this process stalled. If the library finds the result of such a
    /// duplicate when it releases the key, it returns that result instead of this error.
    #[error("{0}")]
    Failed(E),
    /// This call did not run the work, because its key breaks the rules of the attribute's
    /// [`key` option](macro@crate::idempotent#key). For example, the key is empty, has more than
    /// 255 characters, or stands for a missing value, such as `undefined`. The string says which
    /// rule it breaks.
    #[error("{0}")]
    InvalidKey(String),
    /// This call did not run the work, because an earlier call with the same key and a different
    /// input has succeeded or is still running.
    ///
    /// **Do not tell the client to send a new key.** This call can be a retry whose input differs
    /// only because a deployment has added a field, and a new key would then repeat the effect.
    #[error(
        "the idempotency key was already used with a different input, and that earlier call may \
         have taken effect: look up its outcome, and do not repeat it with a new key"
    )]
    KeyReused,
    /// An earlier call with the same key had no result within the [`wait`](crate::Settings::wait).
    /// This is also the error if the store failed during the wait, or if more than 1,000 duplicates
    /// are waiting.
    #[error("an earlier call with this idempotency key is still running: retry with the same key")]
    StillRunning,
    /// This call did not run the work, but an earlier one may have. The store is down or cannot be
    /// used, the service or this caller has reached [`max_in_flight`](crate::Settings::max_in_flight),
    /// or the service is shutting down.
    #[error("the service cannot handle the call now: retry with the same idempotency key")]
    Unavailable,
    /// The work has succeeded, but its result is larger than
    /// [`max_response_bytes`](crate::Settings::max_response_bytes), did not fit into the store, or
    /// cannot be written as JSON and read back. The work does not run again before
    /// the end of the retention.
    #[error(
        "the call has taken effect, but its result is not available: look up what has happened, \
         and do not repeat it with a new key"
    )]
    ResultUnavailable,
    /// This call did not run the work, because the service has a bug: the subject is blank, or the
    /// input cannot be serialized as JSON. This error is also logged.
    #[error("the service is misconfigured: {0}")]
    Misconfigured(&'static str),
}
