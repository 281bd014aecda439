//! One round of a crash test: a workflow begins, crashes once, and is finished.

use std::{fmt, panic::resume_unwind, sync::Arc, time::Duration};

use axum::{body::Body, response::Response};
use futures_util::future::LocalBoxFuture;
use parking_lot::Mutex;
use serde_json::Value;

use crate::{
    clock,
    engine::{Admission, Engine, Policy, Request, admit},
    journal::{Journal, Step, id},
    key::{Fingerprint, Part, Scope, StorageKey},
    record::{Record, Token},
    settings::Settings,
    store::{Entry, Store},
    workflow::{
        Attempt, AttemptFailure, FailureKind, Point, Registry, StepErrorKind, Takeover, Workflow,
    },
};

/// Each check of a wait is an attempt. So is each failure, such as one of a fake provider.
const MAX_ATTEMPTS: usize = 50;
const FINGERPRINT: Fingerprint = Fingerprint::from_parts(0, [0; 32]);

pub(super) struct CrashOptions<'a, W: Workflow> {
    /// The id for `start`. Without one, a request begins the workflow.
    pub(super) id: Option<String>,
    pub(super) while_waiting: Box<dyn BetweenChecks<W::State> + 'a>,
}

/// An async closure cannot be boxed as such.
pub(super) trait BetweenChecks<S> {
    fn run<'a>(&'a mut self, state: &'a S, wait: &'a str) -> LocalBoxFuture<'a, Duration>;
}

impl<S, F: AsyncFnMut(&S, &str) -> Duration> BetweenChecks<S> for F {
    fn run<'a>(&'a mut self, state: &'a S, wait: &'a str) -> LocalBoxFuture<'a, Duration> {
        Box::pin(self(state, wait))
    }
}

/// Who continues after the crash.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Finisher {
    #[default]
    Retry,
    Worker,
}

/// Interrupts the workflow once.
#[derive(Default)]
pub(super) struct Crash {
    /// The number of points before the crash.
    at: Option<usize>,
    finisher: Finisher,
    pub(super) points_reached: usize,
    /// The running attempt. The first one has the number 1.
    attempt: usize,
    /// Where the workflow has crashed, in words.
    point: Option<String>,
    /// The result that the crash has kept from being stored.
    lost_result: Option<String>,
    /// The first result after the crash.
    next_result: Option<String>,
}

impl Crash {
    pub(super) fn never() -> Self {
        Self::default()
    }

    pub(super) fn at(point: usize, finisher: Finisher) -> Self {
        Self {
            at: Some(point),
            finisher,
            ..Self::default()
        }
    }

    /// Counts a point, and returns true if the crash happens there.
    fn reach(&mut self, point: &str) -> bool {
        let is_crash = self.at == Some(self.points_reached);
        self.points_reached += 1;
        if is_crash {
            self.point = Some(format!("in attempt {} {point}", self.attempt));
        }
        is_crash
    }

    fn observe(&mut self, step: &str, point: Point<'_>) {
        let result = match point {
            Point::AfterEffect(result) => Some(result.to_owned()),
            _ => None,
        };
        if self.point.is_some() {
            self.next_result = self.next_result.take().or(result);
        } else if self.reach(&describe(step, point)) {
            self.lost_result = result;
            // Unwinding leaves the journal as a crash does, but ends the lease at once. Unlike
            // `panic!`, this prints nothing.
            resume_unwind(Box::new("a simulated crash"));
        }
    }

    /// Call this if the crash has left `step` in doubt. Only a crash after its effect has a result.
    fn check_repeat(&self, step: &Step) -> Result<(), String> {
        let parse = |json| serde_json::from_str::<Value>(json).ok();
        match (&self.lost_result, &self.next_result) {
            (Some(first), Some(second))
                if step.key_lifetime_ms == Step::SAFE_TO_REPEAT
                    && parse(first) != parse(second) =>
            {
                Err(format!(
                    "the call `{}` has `CallSafety::SafeToRepeat`, but it returned {first}, and \
                     {second} when it was repeated: make its write safe to repeat, and return the \
                     state of the row, not whether this try has changed it",
                    step.name
                ))
            }
            _ => Ok(()),
        }
    }
}

impl fmt::Display for Crash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.point, self.finisher) {
            (None, _) => f.write_str("no crash"),
            (Some(point), Finisher::Retry) => write!(f, "a crash {point}, then a retry"),
            (Some(point), Finisher::Worker) => write!(f, "a crash {point}, then the worker"),
        }
    }
}

fn describe(step: &str, point: Point<'_>) -> String {
    match point {
        Point::BeforeJournal => format!("before the first step `{step}` was stored"),
        Point::BeforeWait => format!("before the wait `{step}` was stored"),
        Point::BeforeEffect => format!("before the step `{step}` ran"),
        Point::NotYet => {
            format!("after the wait `{step}` said \"not yet\", but before this was stored")
        }
        Point::AfterEffect(_) => {
            format!("after the step `{step}` ran, but before its result was stored")
        }
        Point::ResultStored => format!("after the result of the step `{step}` was stored"),
        Point::ValueRead => format!("after the value `{step}` was read, but before it was stored"),
        Point::Returned => {
            format!(
                "after the code that follows the last step `{step}`, but before the response was \
                 stored"
            )
        }
    }
}

pub(super) struct Round<W: Workflow> {
    engine: Arc<Engine>,
    registry: Arc<Registry>,
    state: Arc<W::State>,
    key: StorageKey,
    pub(super) crash: Arc<Mutex<Crash>>,
}

impl<W: Workflow> Round<W> {
    pub(super) fn new(
        store: impl Store,
        state: &Arc<W::State>,
        crash: Crash,
        id: Option<&str>,
    ) -> Self {
        let crash = Arc::new(Mutex::new(crash));
        let observed = Arc::clone(&crash);
        let mut registry = Registry::default();
        registry.add::<W>(Arc::clone(state));
        registry.observer = Some(Box::new(move |step, point| {
            observed.lock().observe(step, point);
        }));
        let mut scope = Scope::new();
        scope.push_key(Part::Key, Token::unique().as_bytes());
        Self {
            engine: Engine::new(
                Arc::new(store),
                Vec::new(),
                None,
                &Settings::default(),
                false,
            ),
            registry: Arc::new(registry),
            state: Arc::clone(state),
            key: id
                .and_then(id::key_of)
                .unwrap_or_else(|| scope.digest(None)),
            crash,
        }
    }

    /// Returns the final response, or `None` if the worker has nothing to finish.
    pub(super) async fn run(
        &self,
        workflow: W,
        options: &mut CrashOptions<'_, W>,
    ) -> Result<Option<Response>, String> {
        let request = match &options.id {
            Some(id) => self.start(id, workflow).await.map(|()| None)?,
            None => Some(workflow),
        };
        let mut last_error = String::new();
        let mut interrupted_call = None;
        for attempt in 1..=MAX_ATTEMPTS {
            self.crash.lock().attempt = attempt;
            let is_after_crash = self.has_crashed();
            let failure = match &request {
                Some(workflow) if !self.is_left_to_worker() => self.send_request(workflow).await?,
                _ => self.run_worker().await,
            };
            if let Some(call) = &interrupted_call {
                self.crash.lock().check_repeat(call)?;
            }
            let is_crash = self.has_crashed() && !is_after_crash;
            let failure = failure.filter(|_| !is_crash);
            let is_waiting = failure.as_ref().is_some_and(AttemptFailure::is_waiting);
            if let Some(AttemptFailure { kind, message }) = failure {
                if !is_temporary(kind) {
                    return Err(message);
                }
                last_error = message;
            }
            let mut journal = match self.stored().await? {
                Some(Entry::Record { record, .. }) => return response_of(&record).map(Some),
                Some(Entry::Journal(stored)) => {
                    Journal::read(&stored).map_err(|error| error.to_string())?
                }
                _ if self.is_left_to_worker() => return Ok(None),
                _ => continue,
            };
            if is_waiting {
                self.pass_time(&mut journal, options).await;
            } else if !journal.needs_decision() {
                if is_crash {
                    interrupted_call = journal.step_in_doubt().cloned();
                }
            } else if is_crash {
                self.decide(&mut journal);
            } else {
                return Err(format!("the workflow waits for a decision: {last_error}"));
            }
            // A retry may have to wait for a backoff, and no real time passes in this test.
            journal.end_backoff();
            let expected = journal.entry_version();
            let written = journal.replace(self.engine.store(), &self.key, expected);
            written.await.map_err(|error| error.to_string())?;
        }
        Err(format!(
            "the workflow has not ended after {MAX_ATTEMPTS} attempts: {last_error}"
        ))
    }

    fn has_crashed(&self) -> bool {
        self.crash.lock().point.is_some()
    }

    fn is_left_to_worker(&self) -> bool {
        self.has_crashed() && self.crash.lock().finisher == Finisher::Worker
    }

    async fn start(&self, id: &str, workflow: W) -> Result<(), String> {
        if self.stored().await?.is_some() {
            return Err(format!(
                "the id {id:?} is taken: `set_up` must return an empty store"
            ));
        }
        let started = self.registry.start(&self.engine, id, workflow).await;
        started.map_err(|error| error.to_string())
    }

    async fn stored(&self) -> Result<Option<Entry>, String> {
        // A slow store gets the last write of the attempt in the background.
        let drained = self.engine.drain(Duration::from_mins(1)).await;
        drained.map_err(|_| "the store does not answer")?;
        let stored = self.engine.store().get(&self.key).await;
        stored.map_err(|error| error.to_string())
    }

    fn policy(&self) -> Policy {
        Attempt::policy(&self.engine.settings, W::NAME)
    }

    async fn run_worker(&self) -> Option<AttemptFailure> {
        let stored = self.engine.store().get(&self.key).await.ok()??;
        let policy = self.policy();
        let takeover = Takeover::new(&self.engine, &self.registry, self.key, stored, policy);
        takeover.await.ok()??.run().await
    }

    /// Runs an attempt as a handler with the option `workflow` does.
    async fn send_request(&self, workflow: &W) -> Result<Option<AttemptFailure>, String> {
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
        let draft = match attempt.continued_journal() {
            Some(draft) => draft,
            None => attempt
                .open(&request, workflow)
                .map_err(|error| error.to_string())?,
        };
        let result = attempt.run(&request, lease, draft).await;
        Ok(result.err().map(|unfinished| unfinished.failure))
    }

    /// Call this after a "not yet" was stored. No test can set the clock of a database, so this
    /// moves the beginning of the wait into the past.
    async fn pass_time(&self, journal: &mut Journal, options: &mut CrashOptions<'_, W>) {
        let Some(wait) = journal.content.steps.last_mut() else {
            return;
        };
        let wait = wait.make_mut();
        // The attempt has ended, so a crash here only changes who continues.
        let point = format!(
            "after the \"not yet\" of the wait `{}` was stored",
            wait.name
        );
        self.crash.lock().reach(&point);
        let time = options.while_waiting.run(&self.state, &wait.name).await;
        let move_back = |began_at: i64| (began_at - clock::to_millis(time)).max(0);
        wait.first_try = wait.first_try.map(move_back);
    }

    fn decide(&self, journal: &mut Journal) {
        match self.crash.lock().lost_result.clone() {
            Some(result) => journal.decide_result(result),
            None => journal.decide_no_effect(),
        };
    }
}

/// True if another attempt of the same code can succeed.
fn is_temporary(kind: FailureKind) -> bool {
    use StepErrorKind::{Failed, Timeout, Waiting};

    matches!(
        kind,
        FailureKind::Workflow | FailureKind::Step(Failed | Timeout | Waiting)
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
