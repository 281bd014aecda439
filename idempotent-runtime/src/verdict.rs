//! Whether the response of a handler is stored.

/// Whether the response of a handler is stored.
///
/// By default a 2xx is stored, unless it comes from an
/// [error without a status](macro@crate::idempotent#errors-without-a-status). If the status does
/// not show the outcome, the response can carry its verdict:
///
/// ```
/// use axum::{Json, response::Redirect};
/// use idempotent_runtime::{Verdict, idempotent};
///
/// #[idempotent]
/// async fn order(item: String) -> Result<(Verdict, Redirect), (Verdict, Json<&'static str>)> {
///     if item.is_empty() {
///         // This error is sent as a 200.
///         return Err((Verdict::Release, Json("choose an item")));
///     }
///     Ok((Verdict::Store, Redirect::to("/orders/1")))
/// }
/// ```
///
/// A verdict in the response takes precedence over the `verdict` option of the handler or the
/// layer, which takes precedence over [`RuntimeBuilder::verdict`](crate::RuntimeBuilder::verdict).
/// The response of a [`Workflow`](crate::workflow::Workflow) is stored regardless of all three.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// The handler has taken effect. Its response is stored, and a retry gets this response.
    Store,
    /// The handler has taken no effect. The key is free again, and a retry runs the handler.
    ///
    /// This verdict keeps an `X-Idempotent-Unfinished` header that the handler passes on from
    /// another service, and `Store` removes it. Without a verdict, a 2xx with this header is an
    /// unknown outcome. After `Release`, each retry calls that service again, so read
    /// [which key the handler must send](crate::guide::existing_service#checklist).
    Release,
    /// The [outcome is unknown](crate::guide::guarantees#unknown-outcomes), for example after a
    /// timeout, a broken connection or a payment provider's 5xx. The store keeps a record of this
    /// for a week. Meanwhile, retries get a 409 until an operator
    /// [decides](crate::operator::OperatorHandle::decide) the outcome, which needs the `operator`
    /// feature. If the handler has a transaction, the transaction is committed, so that the
    /// database shows what was tried.
    ///
    /// The library keeps no list of such requests. It logs an error with the id of each one, and an
    /// alert counts them. **A retry runs the handler again** in each of these cases:
    ///
    /// - The week has passed, or the store has evicted the record.
    /// - The process crashed while the handler was running.
    /// - The store is down, and the handler [fails open](crate::OnStoreFailure::Open).
    ///
    /// A handler with a transaction has one more gap: it loses its hold on the key as soon as the
    /// transaction fails, for example because a statement fails outside a savepoint, or because the
    /// connection is lost. The library still stores the record afterwards, but a waiting duplicate
    /// can take the key first and run the handler again.
    ///
    /// A workflow has none of these gaps.
    OutcomeUnknown,
}
