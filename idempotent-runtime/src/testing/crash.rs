//! Crashes a handler at each point of its steps, and retries the request.

use std::{
    any::Any,
    panic::{AssertUnwindSafe, resume_unwind},
    sync::Arc,
};

use axum::{Router, extract::Request, response::Response};
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tower_service::Service as _;

use crate::steps::{Observer, StepErrorKind, StepEvent};

/// Checks that a handler with [`Steps`](crate::Steps) survives a crash at any point. It needs no
/// server.
///
/// A step can be interrupted before its effect, after its effect, and after its result is stored.
/// For each such point, this function:
///
/// 1. calls `set_up` for a new router with an empty store, and for whatever `check` needs, such as
///    a fake provider;
/// 2. sends the `request`, and stops the handler at that point, so that none of its error handling
///    runs;
/// 3. sends the `request` again;
/// 4. calls `check` with the response to this retry. Assert there that each effect has happened
///    once.
///
/// The last round has no crash. Returns the number of crashes.
///
/// ```
/// use std::{collections::HashSet, convert::Infallible, sync::{Arc, Mutex}};
/// use axum::{Extension, Router, body::Body, extract::{Request, State}, routing::post};
/// use idempotent_runtime::{Caller, IdempotencyRuntime, StepError, Steps, idempotent, testing};
///
/// /// A fake provider, which charges once for each key.
/// type Charges = Arc<Mutex<HashSet<String>>>;
///
/// #[idempotent]
/// async fn pay(State(charges): State<Charges>, mut steps: Steps) -> Result<(), StepError> {
///     let charge = async |key| {
///         charges.lock().unwrap().insert(key);
///         Ok::<_, Infallible>(())
///     };
///     steps.call("charge", &(), charge).await
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// let set_up = async || {
///     let charges = Charges::default();
///     let runtime = IdempotencyRuntime::in_memory(Caller::shared());
///     let app = Router::new().route("/pay", post(pay)).layer(Extension(runtime));
///     (app.with_state(charges.clone()), charges)
/// };
/// let request = || {
///     Request::post("/pay").header("Idempotency-Key", "k").body(Body::empty()).unwrap()
/// };
/// testing::crash_test(set_up, request, async |charges, response| {
///     assert_eq!(response.status(), 200);
///     assert_eq!(charges.lock().unwrap().len(), 1);
/// })
/// .await;
/// # }
/// ```
///
/// # Panics
///
/// If `check` panics, if a retry diverges from the first attempt, if the response after the last
/// step is not final, or if the request reaches no step. The message names each point of a crash,
/// and what went wrong after it.
pub async fn crash_test<S>(
    mut set_up: impl AsyncFnMut() -> (Router, S),
    mut request: impl FnMut() -> Request,
    mut check: impl AsyncFnMut(S, Response),
) -> usize {
    let mut failures = Vec::new();
    let mut crashes = 0;
    loop {
        let (app, state) = set_up().await;
        let round = Arc::new(Mutex::new(Round {
            points_to_pass: Some(crashes),
            ..Round::default()
        }));
        let first = send(&app, request(), &round).await;
        round.lock().points_to_pass = None;
        let crash = round.lock().crash.take();
        if crash.is_none() {
            let status = first.unwrap_or_else(|panic| resume_unwind(panic)).status();
            assert!(
                crashes > 0,
                "the request got a {status} and ran no step with an effect: check that it has a key, and that its handler has `#[idempotent]` and `Steps`"
            );
        }

        let checked = match send(&app, request(), &round).await {
            Ok(response) => {
                AssertUnwindSafe(async { check(state, response).await })
                    .catch_unwind()
                    .await
            }
            Err(panic) => Err(panic),
        };
        let situation = crash.as_deref().unwrap_or("no crash");
        let mut problems = round.lock().problems.clone();
        problems.dedup();
        problems.extend(checked.err().map(|panic| panic_message(&*panic)));
        failures.extend(
            problems
                .iter()
                .map(|problem| format!("- {situation}, then a retry: {problem}")),
        );
        if crash.is_none() {
            break;
        }
        crashes += 1;
    }
    assert!(
        failures.is_empty(),
        "the handler does not survive every crash:\n{}",
        failures.join("\n")
    );
    crashes
}

/// One request and its retry.
#[derive(Default)]
struct Round {
    /// How many points the handler passes before it crashes. `None` for the retry.
    points_to_pass: Option<usize>,
    /// Where the handler has crashed, in words.
    crash: Option<String>,
    problems: Vec<String>,
}

impl Round {
    fn observe(&mut self, step: &str, event: StepEvent<'_>) {
        use StepErrorKind::{Diverged, InvalidResult, Misuse};
        match event {
            StepEvent::BeforeEffect => self.pass(format!("a crash before the step `{step}` ran")),
            StepEvent::AfterEffect => self.pass(format!(
                "a crash after the step `{step}` ran, but before its result was stored"
            )),
            StepEvent::ResultStored => self.pass(format!(
                "a crash after the result of the step `{step}` was stored"
            )),
            StepEvent::NotReached => self.problems.push(format!(
                "the retry has diverged: it returned before it reached the step `{step}`"
            )),
            StepEvent::Error(error)
                if matches!(error.kind(), Diverged | InvalidResult | Misuse) =>
            {
                self.problems.push(error.to_string());
            }
            StepEvent::LeftOpen => self.problems.push(format!(
                "the response after the step `{step}` is not final, so the journal stays open: call `steps.finish()` before the handler returns it"
            )),
            StepEvent::Error(_) => {}
        }
    }

    fn pass(&mut self, point: String) {
        let Some(points) = self.points_to_pass else {
            return;
        };
        self.points_to_pass = points.checked_sub(1);
        if points == 0 {
            self.crash = Some(point);
            // Unwinding leaves the journal as a crash does, but ends the lease at once. Unlike
            // `panic!`, this prints nothing.
            resume_unwind(Box::new("a simulated crash"));
        }
    }
}

async fn send(
    app: &Router,
    mut request: Request,
    round: &Arc<Mutex<Round>>,
) -> Result<Response, Box<dyn Any + Send>> {
    let round = Arc::clone(round);
    let observer: Observer = Arc::new(move |step, event| round.lock().observe(step, event));
    request.extensions_mut().insert(observer);
    // A router is always ready.
    let Ok(response) = AssertUnwindSafe(app.clone().call(request))
        .catch_unwind()
        .await?;
    Ok(response)
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let literal = panic.downcast_ref::<&str>().copied();
    let message = literal.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    message.unwrap_or("a panic without a message").to_owned()
}
