//! The future that an `#[idempotent]` function returns.

use std::{
    fmt,
    future::{Future, ready},
    marker::PhantomData,
    mem,
    ops::Deref,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use axum::response::{IntoResponse, Response};
use futures_util::{FutureExt as _, future::BoxFuture};

use super::{
    Idempotent, Options, VerdictRule,
    extract::Key,
    macro_support::{FromArguments, HandlerCall},
    request::KeyedRequest,
    returned::{ResultKind, Returned},
    run::{
        BoxedHandler, TransactionContext, run_handler, run_with_key, run_without_key,
        without_release,
    },
};
use crate::{
    engine::{self, KeyHolder, StoreClaim},
    key::Subject,
    openapi::OptionalKey,
    telemetry::warnings::HandlerId,
    transaction::{DynOpenTransaction, TransactionOptions},
};

/// Runs an `#[idempotent]` handler, or replays the response of an earlier attempt. This future
/// returns the response.
///
/// If the request has no key and the handler has no transaction, this future only runs the handler.
///
/// `D` is a marker from the module [`openapi`](crate::openapi). This parameter is
/// [exempt from semantic versioning](crate::handler#stability).
#[must_use = "futures do nothing unless you `.await` or poll them"]
pub struct HandlerFuture<F: Future, D = OptionalKey> {
    state: State<F>,
    marker: PhantomData<fn() -> D>,
}

impl<F: Future, D> fmt::Debug for HandlerFuture<F, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HandlerFuture").finish_non_exhaustive()
    }
}

/// The output of [`HandlerFuture`]: the response of the handler, a replay, or an error response
/// from the library. Return it from a handler, or call
/// [`into_response`](IntoResponse::into_response).
///
/// `T` is the declared return type of the handler, from which aide infers its responses.
#[must_use]
pub struct HandlerResponse<T, D = OptionalKey> {
    response: Response,
    marker: PhantomData<fn() -> (T, D)>,
}

impl<T, D> HandlerResponse<T, D> {
    pub(super) fn new(response: Response) -> Self {
        Self {
            response,
            marker: PhantomData,
        }
    }
}

impl<T, D> IntoResponse for HandlerResponse<T, D> {
    fn into_response(self) -> Response {
        self.response
    }
}

impl<T, D> Deref for HandlerResponse<T, D> {
    type Target = Response;

    fn deref(&self) -> &Response {
        &self.response
    }
}

impl<T, D> fmt::Debug for HandlerResponse<T, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.response.fmt(f)
    }
}

enum State<F: Future> {
    /// The handler needs neither a claim nor a transaction.
    Plain(Pin<Box<F>>),
    /// The first poll begins the request.
    Waiting(Start, Handler<F>),
    /// Only during the first poll.
    Starting,
    Running(BoxFuture<'static, Response>),
}

/// A handler that was called, but has not begun.
struct Handler<F: Future> {
    id: HandlerId,
    future: Pin<Box<F>>,
    result_kind: fn(&F::Output) -> ResultKind,
}

/// What must happen before the handler runs. After `Rejected` the handler does not run.
enum Start {
    Keyed {
        request: Arc<engine::Request>,
        keyed: Box<KeyedRequest>,
        transaction: Option<Arc<dyn DynOpenTransaction>>,
    },
    /// The request has no key, but the handler needs a transaction.
    Transaction {
        context: TransactionContext,
        verdict_rule: VerdictRule,
    },
    Rejected(Box<Response>),
}

impl<F: Future, D> HandlerFuture<F, D> {
    /// For unit tests: returns the future of the handler itself, which has the return type that the
    /// handler declares. That future ignores the idempotency key of the request.
    ///
    /// # Panics
    ///
    /// May panic if this `HandlerFuture` was polled before.
    #[expect(clippy::panic, reason = "documented, and only for tests")]
    #[must_use]
    pub fn into_inner(self) -> Pin<Box<F>> {
        match self.state {
            State::Plain(future) | State::Waiting(_, Handler { future, .. }) => future,
            State::Starting | State::Running(_) => panic!(
                "`HandlerFuture::into_inner` was called too late: call it before you poll the \
                 `HandlerFuture`"
            ),
        }
    }

    /// `call` is a closure that calls the handler. It contains all arguments except the last one,
    /// which it gets here. The second argument of `call` is true if the request may have a key.
    /// Then `call` also reads the values of the options `subject`, `key` and `compare`.
    #[doc(hidden)]
    pub fn new<L, const K: bool>(
        options: &Options<'_>,
        last: Idempotent<L, K>,
        call: impl FnOnce(L, bool) -> HandlerCall<F>,
    ) -> Self {
        let call = call(last.inner, matches!(last.key, Key::Present(_)));
        let state = match Start::new(options, last.key, call.values, call.transaction) {
            None => State::Plain(call.future),
            Some(start) => {
                let handler = Handler {
                    id: options.handler_id(),
                    future: call.future,
                    result_kind: call.result_kind,
                };
                State::Waiting(start, handler)
            }
        };
        Self {
            state,
            marker: PhantomData,
        }
    }
}

impl Start {
    /// Returns `None` if the handler needs neither a claim nor a transaction.
    fn new(
        options: &Options<'_>,
        key: Key,
        values: FromArguments,
        context: Option<TransactionContext>,
    ) -> Option<Self> {
        let FromArguments {
            subject,
            key: argument,
            compared,
        } = values;
        if let Some(context) = &context {
            context.transaction.configure(TransactionOptions {
                isolation: options.isolation,
                changes_role: options.changes_role,
            });
        }
        let start = match key.resolve(options, argument, compared) {
            Ok(Some(keyed)) => Self::with_key(options, keyed, subject.as_ref(), context),
            Ok(None) => return context.map(|context| Self::without_key(options, context)),
            Err(response) => Err(response),
        };
        Some(start.unwrap_or_else(|response| Self::Rejected(Box::new(response))))
    }

    fn without_key(options: &Options<'_>, context: TransactionContext) -> Self {
        Self::Transaction {
            context,
            verdict_rule: options.verdict.clone(),
        }
    }

    /// Returns an error response if the handler must not run.
    fn with_key(
        options: &Options<'_>,
        mut keyed: Box<KeyedRequest>,
        subject: Option<&Subject>,
        context: Option<TransactionContext>,
    ) -> Result<Self, Response> {
        let transaction = context.map(|context| context.transaction);
        let holder: Arc<dyn KeyHolder> = match transaction.clone() {
            Some(transaction) => transaction,
            #[cfg(feature = "postgres")]
            None if options.own_transaction => {
                super::prepared_record::new_holder(options, &keyed.runtime)?
            }
            None => Arc::new(StoreClaim),
        };
        let request = keyed.identify(options, subject, holder)?;
        Ok(Self::Keyed {
            request,
            keyed,
            transaction,
        })
    }

    fn run(self, handler: BoxedHandler) -> BoxFuture<'static, Response> {
        match self {
            Self::Keyed {
                request,
                keyed,
                transaction,
            } => {
                let run = |request, lease, keyed| {
                    run_handler(request, lease, keyed, handler, transaction)
                };
                run_with_key(request, keyed, || None, run).boxed()
            }
            Self::Transaction {
                context,
                verdict_rule,
            } => run_without_key(context, verdict_rule, handler).boxed(),
            Self::Rejected(response) => ready(*response).boxed(),
        }
    }
}

impl<F, D> Future for HandlerFuture<F, D>
where
    F: Future<Output: IntoResponse> + Send + 'static,
{
    type Output = HandlerResponse<F::Output, D>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let State::Waiting(..) = self.state
            && let State::Waiting(start, handler) = mem::replace(&mut self.state, State::Starting)
        {
            self.state = State::Running(start.run(handler.boxed()));
        }
        let response = match &mut self.state {
            State::Plain(handler) => {
                without_release(ready!(handler.as_mut().poll(cx)).into_response())
            }
            State::Running(response) => ready!(response.poll_unpin(cx)),
            State::Waiting(..) | State::Starting => unreachable!("the request has begun"),
        };
        Poll::Ready(HandlerResponse::new(response))
    }
}

impl<F: Future<Output: IntoResponse> + Send + 'static> Handler<F> {
    fn boxed(self) -> BoxedHandler {
        BoxedHandler {
            id: self.id,
            future: Box::pin(self),
        }
    }
}

// An `async fn` would be more code for each handler: see the benchmark `build`.
impl<F: Future<Output: IntoResponse>> Future for Handler<F> {
    type Output = Returned;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Returned> {
        let output = ready!(self.future.as_mut().poll(cx));
        let result_kind = (self.result_kind)(&output);
        let (parts, body) = output.into_response().into_parts();
        Poll::Ready(Returned {
            handler: self.id,
            result_kind,
            parts,
            body,
        })
    }
}
