//! Crashes a workflow at each point of its steps, and finishes it.

mod round;

use std::{fmt, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use axum::response::Response;
use futures_util::{FutureExt as _, future::LocalBoxFuture};

use self::round::{Crash, CrashOptions, Finisher, Round};
use crate::{error::panic_message, store::Store, workflow::Workflow};

/// Checks that a [`Workflow`] survives a crash at any point. It needs no server, no router and no
/// real time.
///
/// A step can be interrupted before its effect, after its effect, and after its result is stored. A
/// wait can also be interrupted before it is stored. Each time its check says "not yet", it can be
/// interrupted both before and after that answer is stored. The workflow can also be interrupted
/// after it has read a value, and after it has returned. For each such point, the test:
///
/// 1. calls `set_up` to get a store, a new state with fake providers, and the input of the
///    workflow;
/// 2. runs the workflow, and stops it at that point, so that none of its error handling runs;
/// 3. finishes the workflow by a retry of the client;
/// 4. calls `check` with the state and the final response. Assert there that each effect has
///    happened once.
///
/// Then it does the same again, but the worker alone finishes the workflow. If the crash came
/// before the first stored step, there is nothing to finish, and `check` gets `None`. Assert then
/// that nothing has happened.
///
/// A crash can leave a call in doubt: it may have taken effect, but no result is stored. If such a
/// call must not be sent again, the test acts as the operator, and records what really happened.
///
/// The first round has no crash. `.await` returns the number of crash points. [`CrashTest`] has the
/// options for a workflow that waits or has no request.
///
/// Let `set_up` return a [`MemoryStore`](crate::MemoryStore). If the workflow has transaction
/// steps, return a store in a new database instead, such as an SQLite file. A workflow that such a
/// step starts is stored, but does not run. Only a test with your real runtime, as with
/// [`finish_workflows`](super::finish_workflows), shows that you have registered that workflow.
///
/// ```
/// use idempotent_runtime::{
///     BoxError, MemoryStore, testing,
///     workflow::{CallSafety, Steps, Workflow},
/// };
/// use std::{collections::HashSet, convert::Infallible, sync::Mutex, time::Duration};
///
/// /// A fake provider, which charges once for each key.
/// type Charges = Mutex<HashSet<String>>;
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Payment {
///     cents: u64,
/// }
///
/// impl Workflow for Payment {
///     const NAME: &str = "payment";
///     type State = Charges;
///     type Response = ();
///
///     async fn run(self, charges: &Charges, steps: &mut Steps) -> Result<(), BoxError> {
///         let charge = async |key| {
///             charges.lock().unwrap().insert(key);
///             Ok::<_, Infallible>(())
///         };
///         let safety = CallSafety::KeyValidFor(Duration::from_hours(24));
///         Ok(steps.call("charge", &self.cents, safety, charge).await?)
///     }
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// let set_up = async || {
///     (
///         MemoryStore::new(),
///         Charges::default(),
///         Payment { cents: 500 },
///     )
/// };
/// testing::crash_test(set_up, async |charges, response| {
///     let charges = charges.lock().unwrap().len();
///     assert_eq!(charges, if response.is_some() { 1 } else { 0 });
/// })
/// .await;
/// # }
/// ```
///
/// # Panics
///
/// The panic message names each crash point that failed, and what went wrong after it. The test
/// panics if:
///
/// - `check` panics;
/// - an attempt panics, or diverges (its steps differ from those that an earlier attempt stored);
/// - a call with [`SafeToRepeat`](crate::workflow::CallSafety::SafeToRepeat) returns a different result
///   when it is repeated;
/// - the workflow has not ended after 50 attempts, or has no step with an effect and no wait.
pub fn crash_test<'a, W: Workflow, S: Store>(
    set_up: impl AsyncFnMut() -> (S, W::State, W) + 'a,
    check: impl AsyncFnMut(&W::State, Option<Response>) + 'a,
) -> CrashTest<'a, W> {
    CrashTest {
        run: Box::new(|options| Box::pin(run_all(set_up, check, options))),
        options: CrashOptions {
            id: None,
            while_waiting: Box::new(async |_: &W::State, _: &str| Duration::MAX),
        },
    }
}

/// A crash test, with its options. Returned by [`crash_test`].
///
/// This workflow waits a day for the payment of an invoice, and then closes the invoice:
///
/// ```
/// use idempotent_runtime::{
///     BoxError,
///     workflow::{CallSafety, Steps, Workflow},
/// };
/// use std::{convert::Infallible, sync::Mutex, time::Duration};
///
/// /// The row of an invoice.
/// type Status = Mutex<&'static str>;
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Invoice {
///     id: u64,
/// }
///
/// impl Workflow for Invoice {
///     const NAME: &str = "invoice";
///     type State = Status;
///     type Response = ();
///
///     async fn run(self, status: &Status, steps: &mut Steps) -> Result<(), BoxError> {
///         let check = async |is_late: bool| {
///             let is_paid = *status.lock().unwrap() == "paid";
///             Ok::<_, Infallible>((is_paid || is_late).then_some(is_paid))
///         };
///         let is_paid = steps
///             .wait("payment", &self.id, Duration::from_hours(24), check)
///             .await?;
///         let close = async |_key| {
///             *status.lock().unwrap() = if is_paid { "settled" } else { "overdue" };
///             Ok::<_, Infallible>(())
///         };
///         Ok(steps
///             .call("close", &self.id, CallSafety::SafeToRepeat, close)
///             .await?)
///     }
/// }
/// ```
///
/// It has two paths, so it needs two tests. [`start`](Self::start) begins the workflow without a
/// request, and [`while_waiting`](Self::while_waiting) plays the customer:
///
/// ```
/// # use idempotent_runtime::{
/// #     BoxError, MemoryStore, testing,
/// #     workflow::{CallSafety, Steps, Workflow},
/// # };
/// # use std::{convert::Infallible, sync::Mutex, time::Duration};
/// # /// The row of an invoice.
/// # type Status = Mutex<&'static str>;
/// # #[derive(serde::Serialize, serde::Deserialize)]
/// # struct Invoice {
/// #     id: u64,
/// # }
/// # impl Workflow for Invoice {
/// #     const NAME: &str = "invoice";
/// #     type State = Status;
/// #     type Response = ();
/// #     async fn run(self, status: &Status, steps: &mut Steps) -> Result<(), BoxError> {
/// #         let check = async |is_late: bool| {
/// #             let is_paid = *status.lock().unwrap() == "paid";
/// #             Ok::<_, Infallible>((is_paid || is_late).then_some(is_paid))
/// #         };
/// #         let is_paid = steps
/// #             .wait("payment", &self.id, Duration::from_hours(24), check)
/// #             .await?;
/// #         let close = async |_key| {
/// #             *status.lock().unwrap() = if is_paid { "settled" } else { "overdue" };
/// #             Ok::<_, Infallible>(())
/// #         };
/// #         Ok(steps
/// #             .call("close", &self.id, CallSafety::SafeToRepeat, close)
/// #             .await?)
/// #     }
/// # }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// let set_up = async || (MemoryStore::new(), Mutex::new("open"), Invoice { id: 17 });
///
/// // The customer pays after five minutes.
/// testing::crash_test(set_up, async |status, _| {
///     assert_eq!(*status.lock().unwrap(), "settled")
/// })
/// .start("invoice-17")
/// .while_waiting(async |status, _wait| {
///     *status.lock().unwrap() = "paid";
///     Duration::from_mins(5)
/// })
/// .await;
///
/// // The customer never pays.
/// testing::crash_test(set_up, async |status, _| {
///     assert_eq!(*status.lock().unwrap(), "overdue")
/// })
/// .start("invoice-17")
/// .await;
/// # }
/// ```
#[must_use = "the test begins when you `.await` it"]
pub struct CrashTest<'a, W: Workflow> {
    run: RunAll<'a, W>,
    options: CrashOptions<'a, W>,
}

type RunAll<'a, W> = Box<dyn FnOnce(CrashOptions<'a, W>) -> LocalBoxFuture<'a, usize> + 'a>;

impl<'a, W: Workflow> CrashTest<'a, W> {
    /// Begins the workflow as [`start`](crate::IdempotencyRuntime::start) does, with this id.
    /// Default: a request begins it.
    ///
    /// Only the worker runs the workflow then. Its input is stored before any crash, so `check`
    /// always gets a response.
    pub fn start(mut self, id: &str) -> Self {
        self.options.id = Some(id.to_owned());
        self
    }

    /// Decides what happens after each "not yet" of a [wait](crate::workflow::Steps::wait). By
    /// default, the state does not change, and so much time passes that the next check gets
    /// `is_late = true`.
    ///
    /// `between_checks` gets the state and the name of the wait. It can change what the fake
    /// provider says next, and returns the time until the next check. These times add up towards
    /// the `late_after` or the `expiry` of that wait, and no real time passes.
    ///
    /// All rounds share this closure, so keep what it must remember in the state.
    pub fn while_waiting(
        mut self,
        between_checks: impl AsyncFnMut(&W::State, &str) -> Duration + 'a,
    ) -> Self {
        self.options.while_waiting = Box::new(between_checks);
        self
    }
}

impl<'a, W: Workflow> IntoFuture for CrashTest<'a, W> {
    type Output = usize;
    type IntoFuture = LocalBoxFuture<'a, usize>;

    fn into_future(self) -> Self::IntoFuture {
        (self.run)(self.options)
    }
}

impl<W: Workflow> fmt::Debug for CrashTest<'_, W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CrashTest")
            .field("workflow", &W::NAME)
            .field("id", &self.options.id)
            .finish_non_exhaustive()
    }
}

async fn run_all<W: Workflow, S: Store>(
    mut set_up: impl AsyncFnMut() -> (S, W::State, W),
    mut check: impl AsyncFnMut(&W::State, Option<Response>),
    mut options: CrashOptions<'_, W>,
) -> usize {
    let finishers: &[Finisher] = match options.id {
        Some(_) => &[Finisher::Worker],
        None => &[Finisher::Retry, Finisher::Worker],
    };
    // Returns the number of points that the round has reached, or a line for the message.
    let mut run_round = async |crash: Crash| {
        let (store, state, workflow) = set_up().await;
        let state = Arc::new(state);
        let round = Round::new(store, &state, crash, options.id.as_deref());
        let checked = match round.run(workflow, &mut options).await {
            Ok(response) => AssertUnwindSafe(async { check(&state, response).await })
                .catch_unwind()
                .await
                .map_err(|panic| panic_message(&*panic)),
            Err(problem) => Err(problem),
        };
        let crash = round.crash.lock();
        checked
            .map(|()| crash.points_reached)
            .map_err(|problem| format!("- {crash}: {problem}"))
    };

    let without_crash = run_round(Crash::never()).await;
    let points = *without_crash.as_ref().unwrap_or(&0);
    let mut failures = Vec::from_iter(without_crash.err());
    for point in 0..points {
        for finisher in finishers {
            failures.extend(run_round(Crash::at(point, *finisher)).await.err());
        }
    }
    assert!(
        failures.is_empty(),
        "the workflow does not survive every crash:\n{}",
        failures.join("\n")
    );
    assert!(
        points > 0,
        "the workflow has run no step with an effect, and no wait"
    );
    points
}
