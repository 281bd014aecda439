//! Why a call has no result.

use crate::engine::Rejection;

/// Why [`handle_rpc`](crate::IdempotencyRuntime::handle_rpc) or `handle_rpc_in_transaction`
/// returned no result.
///
/// Except for `Failed` and `Misconfigured`, the messages are written for the client, and contain no
/// data of any call. [The guide](crate::guide::rpc#errors) has the gRPC status for each variant.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RpcError<E> {
    /// The work has failed with this error, and this call has released the key. The next call runs
    /// the work again, with any input. The writes through a `Tx` are rolled back, unless the work
    /// has sent `COMMIT` or `ROLLBACK` itself.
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
    /// This call did not run the work, because the JSON of its input has more than 32 MiB, and no
    /// earlier call has left a result under its key.
    #[error("the input is larger than 32 MiB as JSON, so this call was not run: send less data")]
    InputTooLarge,
    /// This call did not run the work, because an earlier call with the same key and a different
    /// input has succeeded, may have succeeded, or is still running.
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
    /// The store is down or cannot be used, the service or this caller has reached
    /// [`max_in_flight`](crate::Settings::max_in_flight), or the service is shutting down. An
    /// earlier call may have taken effect.
    ///
    /// With `handle_rpc`, this call did not run the work. **In a transaction, this call may have
    /// taken effect,** because you also get this error if the commit has got no reply. A retry with
    /// the same key finds out. The same error follows a deadlock or a serialization failure at the
    /// commit.
    #[error("the service cannot handle the call now: retry with the same idempotency key")]
    Unavailable,
    /// The work has succeeded, but its result is larger than
    /// [`max_response_bytes`](crate::Settings::max_response_bytes), did not fit into the store, or
    /// cannot be written as JSON and [read back unchanged](crate::guide::rpc#inputs-and-results).
    /// Its transaction is committed, and the work does not run again before the end of the
    /// retention.
    #[error(
        "the call has taken effect, but its result is not available: look up what has happened, \
         and do not repeat it with a new key"
    )]
    ResultUnavailable,
    /// The work has returned an `Ok`, but its transaction could not be committed, for example
    /// because of a deferred constraint, or because the work has ignored a failed statement. The log
    /// shows the cause, and a retry runs the work again.
    ///
    /// You also get this error if the work of this call or of an earlier one has sent `COMMIT`
    /// itself. Its writes are then committed, and retries get this error until an operator
    /// decides its outcome, or until the retention ends.
    #[error(
        "the call may or may not have taken effect: retry later with the same idempotency key, and \
         do not repeat it with a new key"
    )]
    TransactionFailed,
    /// This call did not run the work, because the service has a bug: the subject is blank or has
    /// more than 64 KiB, the input cannot be serialized as JSON, or the runtime has no store for the
    /// `Tx`. This error is also logged.
    #[error("the service is misconfigured: {0}")]
    Misconfigured(&'static str),
}

impl<E> RpcError<E> {
    pub(super) fn of_rejection(rejection: Rejection) -> Self {
        match rejection {
            Rejection::KeyReused | Rejection::KeyInUse => Self::KeyReused,
            Rejection::InFlight => Self::StillRunning,
            Rejection::TransactionFailed | Rejection::OutcomeUnknown => Self::TransactionFailed,
            Rejection::NameTooLong => Self::Misconfigured("the subject has more than 64 KiB"),
            _ => Self::Unavailable,
        }
    }

    pub(super) fn misconfigured(name: &'static str, reason: &'static str) -> Self {
        tracing::error!(handler = name, "a call of an RPC is rejected: {reason}");
        Self::Misconfigured(reason)
    }
}
