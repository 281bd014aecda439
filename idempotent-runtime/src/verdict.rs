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
/// The verdict of the response comes first, then the option `verdict` of the handler or the layer,
/// then [`RuntimeBuilder::verdict`](crate::RuntimeBuilder::verdict). The response of a
/// [`Workflow`](crate::workflow::Workflow) is stored whatever they say.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// The handler has taken effect. Its response is stored, and a retry gets this response.
    Store,
    /// The handler has taken no effect. The key is free again, and a retry runs the handler.
    Release,
    /// The outcome is unknown, for example because a payment provider has not answered. A record
    /// says so for a week, and retries get a 409 until an operator
    /// [decides](crate::operator::OperatorHandle::decide), which needs the feature `operator`.
    /// If the handler has a transaction, the transaction is committed, so that the database shows
    /// what was tried.
    ///
    /// No list shows such a request: an error in the log has its id, and an alert counts it.
    /// **A retry runs the handler again** after the week, after the store has evicted the record,
    /// after a crash in the handler, and while the store is down, unless the handler
    /// [fails closed](crate::OnStoreFailure::Closed).
    ///
    /// A transaction holds the key only until the transaction fails, for example because a
    /// statement fails outside a savepoint, or because its connection is lost. The record is still
    /// stored afterwards, but a waiting duplicate can take the key first and run the handler again.
    ///
    /// A workflow has none of these gaps.
    OutcomeUnknown,
}
