//! The code that runs before and after a handler with `#[idempotent]`.
//!
//! [`Idempotent`] reads the key and the body of a request, and then extracts the last argument of
//! the handler. [`HandlerFuture`] claims the key, runs the handler and records its response. For a
//! retry, [`HandlerFuture`] returns the recorded response, and the handler does not run.
//! Start reading at `run_with_key` in `run.rs`.

#[cfg(feature = "aide-0_15")]
mod aide;
mod serve_router;
mod layer;
#[cfg(feature = "_sql")]
#[cfg_attr(docsrs, doc(cfg(any(feature = "postgres", feature = "sqlite"))))]
mod transaction;
#[cfg(feature = "workflow")]
mod workflow;
mod future;
pub(crate) mod macro_support;
mod run;
mod returned;
mod resolve;
mod extract;
mod request;
mod target;
mod upload;
mod replay;
#[cfg(feature = "postgres")]
mod prepared_record;
mod context;
#[cfg(feature = "testing")]
mod observer;
mod finish_request;

mod options;
mod verdict_rule;
mod problem;

#[cfg(feature = "testing")]
pub(crate) use self::observer::RouteObserver;
#[cfg(feature = "postgres")]
pub use self::prepared_record::PreparedRecord;
#[cfg(feature = "_sql")]
pub use self::transaction::{IsTx, PendingTx};
#[cfg(feature = "workflow")]
pub use self::workflow::WorkflowFuture;
pub use self::{
    context::IdempotencyContext,
    extract::{Idempotent, Via},
    finish_request::{FinishRequestFuture, FinishRequestLayer, FinishRequestService},
    future::{HandlerFuture, HandlerResponse},
    layer::{IdempotencyLayer, IdempotencyService, ResponseFuture},
    macro_support::{FromArguments, HandlerCall},
    options::Options,
    returned::ResultKind,
    run::TransactionContext,
    serve_router::ServeRouter,
    verdict_rule::VerdictRule,
};
