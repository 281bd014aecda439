//! The attribute `#[idempotent]` adds these checks to a handler, so that the compiler explains
//! mistakes. Only [`CheckResult`] acts at run time: it recognizes an `Err`, which is no success
//! even if Axum sends it as a 200.
//!
//! The attribute sees only the name of a type, not the type itself: `Reply` may be an alias of
//! `Redirect`. So the generated code asks the compiler, with a [`Probe`] of the type:
//!
//! ```text
//! require_replayable((&&&&&Probe::<Reply>::NEW).__idempotent_response());
//! ```
//!
//! The method takes `&self`, so the compiler looks for it on `&&&&Probe` first, and then removes
//! one `&` at a time. It takes the first implementation whose bounds hold. So the implementation
//! for `Probe` is the default, and the implementations for references are exceptions. The method
//! returns a probe of the type that must be rejected, or a probe of `()` if everything is allowed.
//! `require_replayable` accepts only `()`. For any other type, the compiler shows the error message
//! of the trait [`Replayable`].

use std::{any::type_name, future::Future, marker::PhantomData};

use axum::{
    Json,
    body::Body,
    extract::{FromRequest, FromRequestParts},
    http::{StatusCode, response::Parts},
    response::{Html, IntoResponse, Redirect, Sse},
};

#[cfg(feature = "_sql")]
use crate::transaction::Tx;
use crate::{
    http::{returned::ResultKind, verdict_rule::VerdictRule},
    verdict::Verdict,
};

/// Lets the compiler check the type `T` without a value of this type: see the [module](self).
#[derive(Debug)]
pub struct Probe<T>(PhantomData<fn() -> T>);

impl<T> Probe<T> {
    pub const NEW: Self = Self(PhantomData);
}

/// Returns a [`Probe`], with which the compiler checks the type of this value. Only needed for a
/// type that has no name, such as `impl IntoResponse`.
#[must_use]
pub fn probe_of<T>(_: &T) -> Probe<T> {
    Probe::NEW
}

/// Finds out at compile time whether a response can be sent a second time.
pub trait CheckResponse {
    /// The part of the response that cannot be sent again, or `()` if there is none.
    type Rejected;
    fn __idempotent_response(&self) -> Probe<Self::Rejected> {
        Probe::NEW
    }
}
impl<T: NeverReplayable> CheckResponse for &&&Probe<T> {
    type Rejected = T::Part;
}
impl<T, E: NeverReplayable> CheckResponse for &Probe<Result<T, E>> {
    type Rejected = E::Part;
}
impl<T> CheckResponse for Probe<T> {
    type Rejected = ();
}

/// Accepts a redirect with a verdict, before [`CheckResponse`] can reject it.
pub trait CheckRedirect<Position> {
    fn __idempotent_response(&self) -> Probe<()> {
        Probe::NEW
    }
}
impl<P, T: RedirectWithVerdict<P>> CheckRedirect<P> for &&&&Probe<T> {}
impl<P, T, E: RedirectWithVerdict<P>> CheckRedirect<P> for &&Probe<Result<T, E>> {}

/// The compiler shows this error message for a response that cannot be stored for a retry. Only
/// `()` implements this trait: it stands for every response that can be stored.
#[diagnostic::on_unimplemented(
    message = "`#[idempotent]` can't store and replay a response of the type `{Self}`",
    label = "a retry could not get this response",
    note = "a redirect needs a verdict, e.g. `(Verdict::Store, Redirect::to(..))`, and a stream, \
        raw body or file download may never end",
    note = "return a response that can be stored, e.g. `(StatusCode, Json<T>)`, or write \
        `#[non_idempotent(\"why\")]` instead of `#[idempotent]`"
)]
pub trait Replayable {}
#[diagnostic::do_not_recommend]
impl Replayable for () {}
pub fn require_replayable<T: Replayable>(_: Probe<T>) {}

/// A tuple that contains a [`Verdict`] and ends with a [`Redirect`]. `Position` has the types
/// before the verdict, so that the implementations do not overlap. The error message below is for
/// another mistake: the handler never returns, so its response has no type.
#[diagnostic::on_unimplemented(
    message = "the compiler can't infer the type of this handler's response",
    label = "this handler never returns a response",
    note = "`impl IntoResponse` names no type, so return a response, or write a type such as \
        `StatusCode` instead"
)]
pub trait RedirectWithVerdict<Position> {}

/// Accepts a handler that never returns, such as one with `todo!()`. Up to Rust edition 2021, the
/// response of such a handler has the type `()`.
#[diagnostic::do_not_recommend]
impl RedirectWithVerdict<()> for () {}
#[diagnostic::do_not_recommend]
impl<P, T: RedirectWithVerdict<P>, E> RedirectWithVerdict<P> for Result<T, E> {}

/// Implements the trait for each position of the verdict among the other parts of a tuple.
macro_rules! redirects {
    ($($before:ident)*; $($after:ident)*) => {
        #[diagnostic::do_not_recommend]
        impl<$($before,)* $($after,)* T: NeverReplayable<Part = Redirect>>
            RedirectWithVerdict<($($before,)*)>
            for ($($before,)* Verdict, $($after,)* T) {}
        redirects!(@shift $($before)*; $($after)*);
    };
    (@shift $($before:ident)*;) => {};
    (@shift $($before:ident)*; $next:ident $($after:ident)*) => {
        redirects!($($before)* $next; $($after)*);
    };
}
redirects!(;);
redirects!(; A);
redirects!(; A B);
redirects!(; A B C);
redirects!(; A B C D);

/// A response that is not stored for a retry, such as [`Sse`].
pub trait NeverReplayable {
    /// The part that the compiler names in its error, such as the `Redirect` in
    /// `(StatusCode, Redirect)`.
    type Part;
}

/// Accepts a `todo!()` at the end of a tuple.
impl NeverReplayable for () {
    type Part = ();
}
impl NeverReplayable for Redirect {
    type Part = Self;
}
impl<S> NeverReplayable for Sse<S> {
    type Part = Self;
}
impl NeverReplayable for Body {
    type Part = Self;
}
impl<T: NeverReplayable, E> NeverReplayable for Result<T, E> {
    type Part = T::Part;
}

/// The last element of a tuple becomes the body of the response, so only this element decides
/// whether the response can be stored, and whether it is an error.
macro_rules! tuples {
    ($(($($first:ident)*))*) => {$(
        impl<$($first,)* T: NeverReplayable> NeverReplayable for ($($first,)* T,) {
            type Part = T::Part;
        }
        impl<$($first,)* T: EndsInResult> EndsInResult for ($($first,)* T,) {
            type Result = T::Result;
        }
    )*};
}
tuples!(() (A) (A B) (A B C) (A B C D) (A B C D E));

/// Returns a [`Probe`] of the type that a handler returns.
#[must_use]
pub fn probe_of_output<F: Future>(_: &F) -> Probe<F::Output> {
    Probe::NEW
}

/// Finds out whether a handler returns a `Result`, so that the runtime can recognize its errors.
pub trait CheckResult<T> {
    /// Returns the function for the field `HandlerCall::result_kind`.
    fn __idempotent_result(&self) -> fn(&T) -> ResultKind {
        |_| ResultKind::Ok
    }
}
impl<T, E> CheckResult<Result<T, E>> for &Probe<Result<T, E>> {
    fn __idempotent_result(&self) -> fn(&Result<T, E>) -> ResultKind {
        |result| match result {
            Ok(_) => ResultKind::Ok,
            Err(_) if begins_with_status::<E>() => ResultKind::ErrWithStatus,
            Err(_) => ResultKind::OtherErr,
        }
    }
}
impl<T> CheckResult<T> for Probe<T> {}

/// True for `StatusCode`, and for a tuple that begins with one. This compares names, because a
/// [`Probe`] cannot see the type behind a type parameter or an `impl IntoResponse`.
fn begins_with_status<E>() -> bool {
    let name = type_name::<E>();
    let first = name.strip_prefix('(').unwrap_or(name).split(',').next();
    first == Some(type_name::<StatusCode>())
}

/// Finds out whether `impl IntoResponse` hides a `Result` whose error Axum sends as a 200. The
/// runtime could not recognize this error.
pub trait CheckHiddenError {
    /// The type of the error, or `()` if it may have a status.
    type Rejected;
    fn __idempotent_hidden_error(&self) -> Probe<Self::Rejected> {
        Probe::NEW
    }
}
impl<T: HasErrorWithoutStatus> CheckHiddenError for &Probe<T> {
    type Rejected = T::Error;
}
impl<T> CheckHiddenError for Probe<T> {
    type Rejected = ();
}

/// A `Result` whose error never has a status. The error message below is for the same mistake as
/// that of [`RedirectWithVerdict`].
#[diagnostic::on_unimplemented(
    message = "the compiler can't infer the type of this handler's response",
    label = "this handler never returns a response"
)]
pub trait HasErrorWithoutStatus {
    type Error;
}
/// Accepts a handler that never returns, as [`RedirectWithVerdict`] does.
impl HasErrorWithoutStatus for () {
    type Error = ();
}
impl<T> HasErrorWithoutStatus for Result<T, String> {
    type Error = String;
}
impl<'a, T> HasErrorWithoutStatus for Result<T, &'a str> {
    type Error = &'a str;
}
impl<T, E> HasErrorWithoutStatus for Result<T, Json<E>> {
    type Error = Json<E>;
}
impl<T, E> HasErrorWithoutStatus for Result<T, Html<E>> {
    type Error = Html<E>;
}

/// The compiler shows this error message for an error without a status behind `impl IntoResponse`.
/// Only `()` implements this trait: it means that the check has found no mistake.
#[diagnostic::on_unimplemented(
    message = "Axum sends the error `{Self}` as a 200, so `#[idempotent]` would store it as a \
        success",
    label = "this hides a `Result` whose error has no status",
    note = "give the error a status, e.g. `(StatusCode::BAD_REQUEST, error)`, or a `Verdict`",
    note = "or write the return type as a `Result`, so that the attribute can recognize an `Err`"
)]
pub trait HidesNoError {}
#[diagnostic::do_not_recommend]
impl HidesNoError for () {}
pub fn require_no_hidden_error<T: HidesNoError>(_: Probe<T>) {}

/// A `Result`, or a tuple whose body is one. The error message below is for the same mistake as that
/// of [`RedirectWithVerdict`].
#[diagnostic::on_unimplemented(
    message = "the compiler can't infer the type of this handler's response",
    label = "this handler never returns a response"
)]
pub trait EndsInResult {
    type Result;
}
/// Accepts a handler that never returns, as [`RedirectWithVerdict`] does.
impl EndsInResult for () {
    type Result = ();
}
impl<T, E> EndsInResult for Result<T, E> {
    type Result = Self;
}

/// Finds out whether `impl IntoResponse` hides a `Result`. The runtime could not recognize its `Err`,
/// and would commit the transaction if the error sets no status.
pub trait CheckHiddenResult {
    /// The `Result`, or `()` if there is none.
    type Rejected;
    fn __idempotent_hidden_result(&self) -> Probe<Self::Rejected> {
        Probe::NEW
    }
}
impl<T: EndsInResult> CheckHiddenResult for &Probe<T> {
    type Rejected = T::Result;
}
impl<T> CheckHiddenResult for Probe<T> {
    type Rejected = ();
}

/// Like [`CheckHiddenResult`], for a declared type, in which only the outermost `Result` is visible.
pub trait CheckNestedResult {
    /// The `Result` inside a tuple or inside an `Ok`, or `()` if there is none.
    type Rejected;
    fn __idempotent_nested_result(&self) -> Probe<Self::Rejected> {
        Probe::NEW
    }
}
impl<T: EndsInResult, E> CheckNestedResult for &&&Probe<Result<T, E>> {
    type Rejected = T::Result;
}
impl<T, E> CheckNestedResult for &&Probe<Result<T, E>> {
    type Rejected = ();
}
impl<T: EndsInResult> CheckNestedResult for &Probe<T> {
    type Rejected = T::Result;
}
impl<T> CheckNestedResult for Probe<T> {
    type Rejected = ();
}

/// The compiler shows this error message for a hidden `Result` of a handler with `transaction`. Only
/// `()` implements this trait: it means that the check has found no mistake.
#[diagnostic::on_unimplemented(
    message = "`#[idempotent(transaction)]` can't see the `Err` of `{Self}`, so it could commit \
        the writes of a handler that has failed",
    label = "this hides a `Result`",
    note = "declare the whole return type as one `Result`, e.g. `Result<impl IntoResponse, AppError>`"
)]
pub trait HidesNoResult {}
#[diagnostic::do_not_recommend]
impl HidesNoResult for () {}
pub fn require_no_hidden_result<T: HidesNoResult>(_: Probe<T>) {}

/// Finds out whether an argument is a `Tx`.
pub trait CheckTx {
    /// The type of the argument if it is a `Tx`, otherwise `()`.
    type Rejected;
    fn __idempotent_tx(&self) -> Probe<Self::Rejected> {
        Probe::NEW
    }
}
#[cfg(feature = "_sql")]
impl<DB: sqlx::Database> CheckTx for &Probe<Tx<DB>> {
    type Rejected = Tx<DB>;
}
impl<T> CheckTx for Probe<T> {
    type Rejected = ();
}

/// The compiler shows this error message for a `Tx` without the option `transaction`. Only `()`
/// implements this trait: it means that the check has found no mistake.
#[diagnostic::on_unimplemented(
    message = "`{Self}` needs `#[idempotent(transaction)]`",
    label = "this handler has no transaction for a `Tx`",
    note = "write `#[idempotent(transaction)]`. If the type is an alias of `Tx`, name the \
        argument: `#[idempotent(transaction = tx)]`"
)]
pub trait NeedsNoOption {}
#[diagnostic::do_not_recommend]
impl NeedsNoOption for () {}
pub fn require_no_tx<T: NeedsNoOption>(_: Probe<T>) {}

/// The compiler shows this error message for a second `Tx`. Only `()` implements this trait: it
/// means that the check has found no mistake.
#[diagnostic::on_unimplemented(
    message = "a handler can't have two `Tx` arguments",
    label = "this is a second `Tx`",
    note = "remove the second `Tx`. To roll back only a part of the transaction, use \
        `tx.savepoint()`"
)]
pub trait OnlyTransaction {}
#[diagnostic::do_not_recommend]
impl OnlyTransaction for () {}
pub fn require_one_tx<T: OnlyTransaction>(_: Probe<T>) {}

/// The compiler shows this error message for a `Tx` with the option `workflow`. Only `()`
/// implements this trait: it means that the check has found no mistake.
#[diagnostic::on_unimplemented(
    message = "a handler with the option `workflow` can't take a `Tx`",
    label = "this handler only reads and validates",
    note = "remove this argument, and write to the database in `steps.transaction(..)` of the \
        workflow"
)]
pub trait FitsWorkflow {}
#[diagnostic::do_not_recommend]
impl FitsWorkflow for () {}
pub fn require_no_tx_in_workflow<T: FitsWorkflow>(_: Probe<T>) {}

/// Finds out whether an argument is a `Steps`.
pub trait CheckSteps {
    /// `Steps` if the argument has this type, otherwise `()`.
    type Rejected;
    fn __idempotent_steps(&self) -> Probe<Self::Rejected> {
        Probe::NEW
    }
}
impl<T> CheckSteps for Probe<T> {
    type Rejected = ();
}

/// The compiler shows this error message for an argument of the type `Steps`. Only `()`
/// implements this trait: it means that the check has found no mistake.
#[diagnostic::on_unimplemented(
    message = "a handler can't take `Steps`",
    label = "`Steps` is not an extractor",
    note = "move the steps into `Workflow::run`, and return the workflow from a handler with \
        `#[idempotent(workflow)]`"
)]
pub trait RunsNoSteps {}
#[diagnostic::do_not_recommend]
impl RunsNoSteps for () {}
pub fn require_no_steps<T: RunsNoSteps>(_: Probe<T>) {}

/// Finds out whether an argument before the `Tx` reads the body. This is a mistake, because only
/// the last argument can read the body.
pub trait CheckBody {
    /// The type of the argument if it reads the body, otherwise `()`.
    type Rejected;
    fn __idempotent_body(&self) -> Probe<Self::Rejected> {
        Probe::NEW
    }
}
impl<T: FromRequestParts<()>> CheckBody for &&Probe<T> {
    type Rejected = ();
}
impl<T: FromRequest<()>> CheckBody for &Probe<T> {
    type Rejected = T;
}
impl<T> CheckBody for Probe<T> {
    type Rejected = ();
}

/// The compiler shows this error message for an argument that reads the body, but comes before the
/// `Tx`. Only `()` implements this trait: it means that the check has found no mistake.
#[diagnostic::on_unimplemented(
    message = "the `Tx` must come before the body",
    label = "move this argument before `{Self}`, which reads the body and must be the last argument"
)]
pub trait ReadsNoBody {}
#[diagnostic::do_not_recommend]
impl ReadsNoBody for () {}
pub fn require_no_body<T: ReadsNoBody>(_: Probe<T>) {}

/// Finds out whether a handler without the option `workflow` returns a workflow.
pub trait CheckWorkflow {
    /// The workflow, or `()` if there is none.
    type Rejected;
    /// The type that must be a response. For a workflow it is `()`, so that there is only one
    /// error.
    type Returned;
    fn __idempotent_workflow(&self) -> Probe<Self::Rejected> {
        Probe::NEW
    }
    fn __idempotent_returned(&self) -> Probe<Self::Returned> {
        Probe::NEW
    }
}
impl<T> CheckWorkflow for Probe<T> {
    type Rejected = ();
    type Returned = T;
}

/// The compiler shows this error message for a workflow without the option `workflow`. Only `()`
/// implements this trait: it means that the check has found no mistake.
#[diagnostic::on_unimplemented(
    message = "the workflow `{Self}` needs `#[idempotent(workflow)]`",
    label = "nothing would run this workflow",
    note = "add the option `workflow` to the attribute"
)]
pub trait ReturnsNoWorkflow {}
#[diagnostic::do_not_recommend]
impl ReturnsNoWorkflow for () {}
pub fn require_no_workflow<T: ReturnsNoWorkflow>(_: Probe<T>) {}

/// The checks that name the types of workflows.
#[cfg(feature = "workflow")]
pub mod workflow {
    use super::{CheckSteps, CheckWorkflow, Probe};
    use crate::workflow::{IntoWorkflow, Steps};

    impl CheckSteps for &Probe<Steps> {
        type Rejected = Steps;
    }
    impl<T: IntoWorkflow> CheckWorkflow for &Probe<T> {
        type Rejected = T::Workflow;
        type Returned = ();
    }

    /// Rejects a return type that is not a workflow.
    pub fn require_workflow<T: IntoWorkflow>() {}
}

/// Rejects a return type that is not a response.
pub fn require_into_response<T: IntoResponse>(_: Probe<T>) {}

/// Rejects a handler whose future cannot move between threads.
pub fn require_send<F: Future + Send>(future: F) -> F {
    future
}

/// Checks the function of the option `verdict`, which decides whether a response is stored. If its
/// signature is wrong, the compiler shows the signature of the parameter `decide`.
#[must_use]
pub const fn verdict(decide: fn(&Parts) -> Verdict) -> VerdictRule {
    VerdictRule::Attribute(Some(decide))
}

/// Rejects `#[idempotent(transaction)]` if this crate has no database feature. The attribute cannot
/// check this itself, because it is in another crate.
#[cfg(not(feature = "_sql"))]
#[doc(hidden)]
#[macro_export]
macro_rules! __idempotent_database {
    () => {
        ::core::compile_error! {
            "`transaction` needs a database: add the feature `postgres` or `sqlite` to the dependency `idempotent-runtime`"
        }
    };
}
/// With a database feature, `transaction` can be used, so there is no error.
#[cfg(feature = "_sql")]
#[doc(hidden)]
#[macro_export]
macro_rules! __idempotent_database {
    () => {};
}

/// Rejects `#[idempotent(own_transaction)]` if this crate lacks the feature `postgres`.
#[cfg(not(feature = "postgres"))]
#[doc(hidden)]
#[macro_export]
macro_rules! __idempotent_postgres {
    () => {
        ::core::compile_error! {
            "`own_transaction` needs PostgreSQL: add the feature `postgres` to the dependency `idempotent-runtime`"
        }
    };
}
/// With the feature `postgres`, `own_transaction` can be used, so there is no error.
#[cfg(feature = "postgres")]
#[doc(hidden)]
#[macro_export]
macro_rules! __idempotent_postgres {
    () => {};
}

/// Replaces a handler with the option `workflow` by one error if this crate lacks that feature.
#[cfg(not(feature = "workflow"))]
#[doc(hidden)]
#[macro_export]
macro_rules! __idempotent_workflow {
    ($($handler:tt)*) => {
        ::core::compile_error! {
            "the option `workflow` needs a feature: add the feature `workflow` to the dependency `idempotent-runtime`"
        }
    };
}
/// With the feature `workflow`, the handler stays as it is.
#[cfg(feature = "workflow")]
#[doc(hidden)]
#[macro_export]
macro_rules! __idempotent_workflow {
    ($($handler:tt)*) => { $($handler)* };
}
