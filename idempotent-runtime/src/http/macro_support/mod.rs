//! What the code that the attribute generates calls or builds. None of this decides anything about a
//! request, so you can skip it when you follow one.

#[doc(hidden)]
pub mod argument_values;
#[doc(hidden)]
pub mod handler_bounds;

use std::pin::Pin;

use super::{returned::ResultKind, run::TransactionContext};
use crate::key::{ParsedKey, Subject};

/// A call of a handler, as the attribute or the layer makes it.
#[expect(
    missing_debug_implementations,
    reason = "only generated code uses this type"
)]
pub struct HandlerCall<F: Future> {
    /// The values of the options `subject`, `key` and `compare`.
    pub values: FromArguments,
    /// The transaction that must begin before the handler runs. `None` also in a unit test, which
    /// has begun the transaction itself.
    pub transaction: Option<TransactionContext>,
    /// Tells whether the handler has returned an `Err`.
    pub result_kind: fn(&F::Output) -> ResultKind,
    /// The future is boxed where it is made. A debug build would otherwise copy it to the stack of
    /// each function that passes it on, and a future of 80 KiB would overflow the stack of a Tokio
    /// worker.
    pub future: Pin<Box<F>>,
}

/// What the options `subject`, `key` and `compare` read from the arguments of the handler, such as
/// `user.id`.
#[derive(Debug, Default)]
pub struct FromArguments {
    /// The value of the option `subject`, which names the caller.
    pub subject: Option<Subject>,
    /// The value of the option `key`, if the request has one.
    pub key: Option<ParsedKey>,
    /// The values of the option `compare`, as bytes. The fingerprint contains them instead of the
    /// body.
    pub compared: Option<Vec<u8>>,
}
