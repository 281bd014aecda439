//! Crashes a workflow at each point of its steps, and finishes it.

use std::{
    fmt,
    panic::{AssertUnwindSafe, resume_unwind},
    sync::Arc,
    time::Duration,
};

use axum::{body::Body, response::Response};
use futures_util::FutureExt as _;
use parking_lot::Mutex;

use crate::{
    engine::{Admission, Engine, Policy, Request, admit},
    error::panic_message,
    fingerprint::Fingerprint,
    record::{Record, Token},
    settings::Settings,
    storage_key::{Part, Scope, StorageKey},
    store::{Entry, Store},
    workflow::{
        Attempt, Failure, FailureKind, OpenError, Point, Registry, StepErrorKind, Workflow,
        continue_journal, journal::Journal,
    },
};

/// A workflow may fail this many times, for example because a fake provider is told to.
const MAX_ATTEMPTS: usize = 10;
const FINGERPRINT: Fingerprint = Fingerprint::from_parts(0, [0; 32]);

/// Checks that a [`Workflow`] survives a crash at any point. It needs no server and no router.
///
/// A step can be interrupted before its effect, after its effect, and after its result is stored.
/// For each such point, this function:
///
/// 1. calls `set_up` for a store, a new state with fake providers, and the input of the workflow;
/// 2. runs the workflow, and stops it at that point, so that none of its error handling runs;
/// 3. finishes the workflow by a retry of the client;
/// 4. calls `check` with the state and the final response. Assert there that each effect has
///    happened once.
///
/// Then it does the same again, but the worker alone finishes the workflow. If the crash came
/// before the first stored step, there is nothing to finish, and `check` gets `None`. Assert then
/// that nothing has happened.
///
/// If a crash leaves a call in doubt that must not be sent again, this function decides it as a
/// well-informed operator would. The last round has no crash. Returns the number of points.
///
/// The store is a [`MemoryStore`](crate::MemoryStore), or for transaction steps a store in a new
/// database, such as an SQLite file.
///
/// ```
/// use std::{collections::HashSet, convert::Infallible, sync::Mutex, time::Duration};
/// use idempotent_runtime::{BoxError, KeyLifetime, MemoryStore, Steps, Workflow, testing};
///
/// /// A fake provider, which charges once for each key.
/// type Charges = Mutex<HashSet<String>>;
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Payment { cents: u64 }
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
///         let keys = KeyLifetime::AtLeast(Duration::from_hours(24));
///         Ok(steps.call("charge", &self.cents, keys, charge).await?)
///     }
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// let set_up = async || (MemoryStore::new(), Charges::default(), Payment { cents: 500 });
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
/// If `check` panics, if an attempt diverges or panics, if the workflow has not ended after ten
/// attempts, or if it has no step with an effect. The message names each point of a crash, and what
/// went wrong after it.
pub async fn crash_test<W: Workflow, S: Store>(
    mut set_up: impl AsyncFnMut() -> (S, W::State, W),
    mut check: impl AsyncFnMut(&W::State, Option<Response>),
) -> usize {
    let mut failures = Vec::new();
    let mut points = 0;
    'points: loop {
        for finisher in [Finisher::Retry, Finisher::Worker] {
            let (store, state, workflow) = set_up().await;
            let state = Arc::new(state);
            let round = Round::new(store, &state, workflow, points);
            let checked = match round.run(finisher).await {
                Ok(response) => {
                    let check = AssertUnwindSafe(async { check(&state, response).await });
                    check
                        .catch_unwind()
                        .await
                        .map_err(|panic| panic_message(&*panic).to_owned())
                }
                Err(problem) => Err(problem),
            };
            let Some(point) = round.crash.lock().point.take() else {
                failures.extend(
                    checked
                        .err()
                        .map(|problem| format!("- no crash: {problem}")),
                );
                break 'points;
            };
            failures.extend(
                checked
                    .err()
                    .map(|problem| format!("- a crash {point}, then {finisher}: {problem}")),
            );
        }
        points += 1;
    }
    assert!(
        failures.is_empty(),
        "the workflow does not survive every crash:\n{}",
        failures.join("\n")
    );
    assert!(points > 0, "the workflow has run no step with an effect");
    points
}

/// Who continues after the crash.
#[derive(Clone, Copy)]
enum Finisher {
    Retry,
    Worker,
}

impl fmt::Display for Finisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Retry => "a retry",
            Self::Worker => "the worker",
        })
    }
}

/// Interrupts the workflow once.
struct Crash {
    /// `None` after the crash.
    points_to_pass: Option<usize>,
    /// Where the workflow has crashed, in words.
    point: Option<String>,
    /// The result that the crash has kept from being stored.
    lost_result: Option<String>,
}

impl Crash {
    fn observe(&mut self, step: &str, point: Point<'_>) {
        let Some(points) = self.points_to_pass else {
            return;
        };
        self.points_to_pass = points.checked_sub(1);
        if points > 0 {
            return;
        }
        self.point = Some(match point {
            Point::BeforeJournal => format!("before the first step `{step}` was stored"),
            Point::BeforeEffect => format!("before the step `{step}` ran"),
            Point::AfterEffect(result) => {
                self.lost_result = Some(result.to_owned());
                format!("after the step `{step}` ran, but before its result was stored")
            }
            Point::ResultStored => format!("after the result of the step `{step}` was stored"),
        });
        // Unwinding leaves the journal as a crash does, but ends the lease at once. Unlike
        // `panic!`, this prints nothing.
        resume_unwind(Box::new("a simulated crash"));
    }
}

/// One request, one crash, and the attempts after it.
struct Round<W> {
    engine: Arc<Engine>,
    registry: Arc<Registry>,
    key: StorageKey,
    workflow: W,
    crash: Arc<Mutex<Crash>>,
}

impl<W: Workflow> Round<W> {
    fn new(store: impl Store, state: &Arc<W::State>, workflow: W, points_to_pass: usize) -> Self {
        let crash = Arc::new(Mutex::new(Crash {
            points_to_pass: Some(points_to_pass),
            point: None,
            lost_result: None,
        }));
        let observed = Arc::clone(&crash);
        let mut registry = Registry::default();
        registry.add::<W>(Arc::clone(state));
        registry.observer = Some(Box::new(move |step, point| {
            observed.lock().observe(step, point);
        }));
        let mut scope = Scope::new();
        scope.push_key(Part::Key, Token::unique().as_bytes());
        Self {
            engine: Engine::new(Arc::new(store), Vec::new(), &Settings::default(), false),
            registry: Arc::new(registry),
            key: scope.digest(None),
            workflow,
            crash,
        }
    }

    /// Returns the final response, or `None` if the worker has nothing to finish.
    async fn run(&self, finisher: Finisher) -> Result<Option<Response>, String> {
        let mut last_error = String::new();
        for _ in 0..MAX_ATTEMPTS {
            let is_after_crash = self.crash.lock().point.is_some();
            let failure = match finisher {
                Finisher::Worker if is_after_crash => self.run_worker().await,
                _ => self.send_request().await?,
            };
            let has_crashed = self.crash.lock().point.is_some();
            let is_crash = has_crashed && !is_after_crash;
            if let Some(Failure { kind, message }) = failure.filter(|_| !is_crash) {
                if !is_temporary(kind) {
                    return Err(message);
                }
                last_error = message;
            }
            // A slow store gets the last write of the attempt in the background.
            self.engine
                .drain(Duration::from_mins(1))
                .await
                .map_err(|_| "the store does not answer")?;
            let stored = self.engine.store().get(&self.key).await;
            match stored.map_err(|error| error.to_string())? {
                Some(Entry::Record { record, .. }) => return response_of(&record).map(Some),
                Some(Entry::Journal(stored)) => {
                    let journal = Journal::read(&stored).map_err(|error| error.to_string())?;
                    if journal.needs_decision() && !is_crash {
                        return Err(format!("the workflow waits for a decision: {last_error}"));
                    }
                    self.decide_if_needed(journal).await?;
                }
                _ if has_crashed && matches!(finisher, Finisher::Worker) => return Ok(None),
                _ => {}
            }
        }
        Err(format!(
            "the workflow has not ended after {MAX_ATTEMPTS} attempts: {last_error}"
        ))
    }

    fn policy(&self) -> Policy {
        Attempt::policy(&self.engine.settings, W::NAME)
    }

    async fn run_worker(&self) -> Option<Failure> {
        let stored = self.engine.store().get(&self.key).await.ok()??;
        let policy = self.policy();
        continue_journal(&self.engine, &self.registry, self.key, stored, policy)
            .await
            .ok()?
    }

    /// Runs an attempt as a handler with the option `workflow` does.
    async fn send_request(&self) -> Result<Option<Failure>, String> {
        let attempt = Attempt::for_request(&self.registry);
        let request = Request::new(
            Arc::clone(&self.engine),
            self.key,
            Scope::new(),
            FINGERPRINT,
            self.policy(),
            Arc::clone(&attempt) as _,
        );
        let lease = match admit(&request).await {
            Admission::Run(lease) => lease,
            Admission::Replay(_) => return Ok(None),
            Admission::Reject(rejection) => {
                return Err(format!("the request was rejected: {rejection:?}"));
            }
        };
        if !attempt.is_continued() {
            attempt
                .open(&request, &self.workflow)
                .map_err(|error| match error {
                    OpenError::TooLarge => "the input is too large".to_owned(),
                    OpenError::Invalid(reason) => {
                        format!("the input does not round-trip through JSON: {reason}")
                    }
                })?;
        }
        Ok(attempt.run(&request, lease).await.err())
    }

    async fn decide_if_needed(&self, mut journal: Journal) -> Result<(), String> {
        if !journal.needs_decision() {
            return Ok(());
        }
        let lost_result = self.crash.lock().lost_result.take();
        match lost_result {
            Some(result) => journal.decide_result(result),
            None => journal.decide_no_effect(),
        };
        let expected = journal.entry_version();
        let written = journal
            .replace(self.engine.store(), &self.key, expected)
            .await;
        written.map(drop).map_err(|error| error.to_string())
    }
}

/// True if another attempt of the same code can succeed.
fn is_temporary(kind: FailureKind) -> bool {
    matches!(
        kind,
        FailureKind::Workflow | FailureKind::Step(StepErrorKind::Failed | StepErrorKind::Timeout)
    )
}

fn response_of(record: &Record) -> Result<Response, String> {
    let (Some(recorded), Some(body)) = (record.response(), record.body()) else {
        return Err(
            "the response cannot be stored, because it is too large or a stream".to_owned(),
        );
    };
    let mut response = Response::new(Body::from(body.clone()));
    *response.status_mut() = recorded.status;
    response
        .headers_mut()
        .extend(recorded.headers.iter().cloned());
    Ok(response)
}
