//! Runs each request once.
//!
//! ```text
//! request ──► join ──follower──► wait ──the leader has a record──► replay
//!              │                   ├──time is over──► reject (409)
//!            leader                └──the leader has failed──► join again
//!              ▼
//!            claim ──busy──► wait ──► claim again, or reject (409)
//!              │ ├──record──► replay
//!              │ ├──journal──► a workflow takes it over and runs, or reject (409)
//!              │ └──store is down──► run without a claim, or reject (503)
//!              ▼
//!             run ──success──► complete
//!              └──failure, panic──► release
//! ```
//!
//! If the record or the running request has another fingerprint, the request is rejected (422).
//!
//! The function [`admit`](admit()) does everything before the run. If the request may run, it
//! returns a [`Lease`]. The introduction of `lib.rs` explains the words claim, lease, record,
//! leader and follower.

mod admit;
mod lease;
mod run_limit;
mod retry_queue;
mod lease_renewal;
mod single_flight;
mod journal_limit;
mod claim;
mod unknown_outcome;
mod response;
pub(crate) mod journal_gauges;
mod health;
mod purge;
mod activity;
mod backend;
mod circuit_breaker;
mod events;
mod detached;

use std::{
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use futures_util::future::join;
use parking_lot::Mutex;
use tokio::{runtime::Handle, task::JoinHandle, time::timeout};
use tokio_util::task::TaskTracker;
use tracing::Span;

pub use self::health::{Health, StoreHealth};
pub(crate) use self::{
    admit::{admit, try_admit},
    claim::WorkflowJournal,
    detached::Detached,
    events::transaction_failed,
    lease::Lease,
    lease_renewal::RunningClaim,
    response::{read_body, recorded_headers},
};
use self::{
    backend::Backend,
    circuit_breaker::CircuitBreaker,
    journal_gauges::update_gauges,
    journal_limit::JournalLimit,
    lease_renewal::{RenewalQueue, start_renewals},
    purge::purge,
    retry_queue::RetryQueue,
    run_limit::RunLimit,
    single_flight::SingleFlight,
};
use crate::{
    fingerprint::{Fingerprint, Payloads},
    metrics::RouteMetrics,
    record::{Record, Token},
    settings::{OnLostRun, OnStoreFailure, Settings},
    storage_key::{Scope, StorageKey},
    store::{
        Claim, JournalEntry, Store,
        journal::{Journal, WEEK},
    },
    transaction::TransactionStore,
};

/// The store, the limits and the queues that all requests of one runtime share.
pub(crate) struct Engine {
    /// The backend of requests without a transaction.
    backend: Backend,
    flights: SingleFlight,
    pub(crate) settings: Settings,
    pub(crate) journal_limit: JournalLimit,
    /// Counts the running handlers.
    runs: TaskTracker,
    run_limit: RunLimit,
    /// The transactions of requests without a key, and the tasks of the worker. They are not in
    /// `runs`, but [`drain`](Self::drain) waits for them.
    pub(crate) uncounted_runs: TaskTracker,
    retry_queue: RetryQueue,
    renewal_queue: RenewalQueue,
    /// The first is the store of the runtime. The others are databases that only transactions use.
    pub(crate) stores: Arc<[Arc<dyn Store>]>,
    /// With workflows the service is never idle, because its worker finishes the requests of other
    /// replicas.
    has_workflows: bool,
    background: Mutex<Background>,
    /// Starts when the runtime is built, so that a replica without requests also reports the
    /// journals that a crash has left.
    gauge_task: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Default)]
struct Background {
    /// The task that starts renewals and removes expired entries. The first request starts the
    /// task, in the Tokio runtime that serves requests. If that runtime ends, the next request
    /// starts the task again.
    task: Option<JoinHandle<((), ())>>,
    /// How many requests have begun.
    requests: u64,
}

/// One request with an idempotency key.
pub(crate) struct Request {
    pub(crate) engine: Arc<Engine>,
    pub(crate) key: StorageKey,
    /// The inputs of the storage key.
    pub(crate) scope: Scope,
    pub(crate) fingerprint: Fingerprint,
    /// Marks the claim and the record of this request in the store.
    pub(crate) token: Token,
    pub(crate) policy: Policy,
    backend: Backend,
    workflow: Option<Arc<dyn WorkflowJournal>>,
    /// With `on_lost_run = "unknown"`, the version of the journal that is the claim.
    whole_run_version: Mutex<Option<Token>>,
    /// Set only until the request has its response.
    span: Mutex<Span>,
}

/// How a handler has its effects.
pub(crate) enum HandlerKind {
    Plain,
    /// It writes in the transaction that has its claim. So it needs the store, but no lease.
    Transaction(Arc<dyn TransactionStore>),
    /// It returns a workflow, whose journal decides what happens after a crash.
    Workflow(Arc<dyn WorkflowJournal>),
}

/// The options of one handler. If its attribute does not set an option, the setting of the runtime
/// is used.
#[derive(Clone, Copy)]
pub(crate) struct Policy {
    pub(crate) retention: Duration,
    pub(crate) lease: Duration,
    pub(crate) wait: Duration,
    pub(crate) on_store_failure: OnStoreFailure,
    pub(crate) on_lost_run: OnLostRun,
    /// The name of the handler in log lines.
    pub(crate) handler: &'static str,
    pub(crate) metrics: &'static RouteMetrics,
}

impl Policy {
    /// The options of work without an HTTP request, such as
    /// [`once`](crate::IdempotencyRuntime::once).
    pub(crate) fn new(settings: &Settings, name: &'static str, wait: Duration) -> Self {
        Self {
            retention: settings.retention,
            lease: settings.lease,
            wait,
            on_store_failure: OnStoreFailure::Closed,
            on_lost_run: OnLostRun::Retry,
            handler: name,
            metrics: RouteMetrics::unknown(),
        }
    }

    /// The options of an attempt of this workflow that has no HTTP request.
    pub(crate) fn for_workflow(settings: &Settings, name: &'static str) -> Self {
        Self {
            retention: WEEK,
            ..Self::new(settings, name, Duration::ZERO)
        }
    }
}

/// The decision whether a request runs, gets a recorded response or is rejected.
pub(crate) enum Admission {
    Run(Lease),
    Replay(Arc<Record>),
    Reject(Rejection),
}

/// Why a request is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// An earlier request with a different payload has used this key.
    KeyReused,
    /// Like `KeyReused`, but the earlier request is unfinished, so its client must not give it up.
    KeyInUse,
    /// An earlier request with the same key is still running.
    InFlight,
    /// An earlier request with the same key may have taken effect, and waits for a decision.
    OutcomeUnknown,
    /// The workflow of this key is parked or paused.
    WorkflowParked,
    /// The key belongs to a workflow that this release cannot run.
    WorkflowUnavailable,
    /// The caller has too many open journals.
    TooManyJournals,
    StoreUnavailable,
    /// The entry that is stored under the key cannot be read, or its fingerprint was written by
    /// another version of this library and cannot be compared.
    RecordUnreadable,
    /// The handler has succeeded, but its transaction was probably not committed, because the
    /// database gave an error or no answer. A retry finds out.
    TransactionFailed,
    /// The maximum number of handlers is running, in total or for this caller.
    Overloaded,
}

impl Engine {
    /// `store` is the store of the runtime. `other_stores` are further databases, which only
    /// handlers with a transaction use.
    pub(crate) fn new(
        store: Arc<dyn Store>,
        other_stores: Vec<Arc<dyn Store>>,
        settings: &Settings,
        has_workflows: bool,
    ) -> Arc<Self> {
        let backend = Backend::new(store, settings);
        let other_stores = other_stores
            .into_iter()
            .map(|store| CircuitBreaker::new(store, settings) as _);
        let stores = [backend.clone().into_store()]
            .into_iter()
            .chain(other_stores)
            .collect();
        let engine = Arc::new(Self {
            backend,
            flights: SingleFlight::default(),
            settings: settings.clone(),
            journal_limit: JournalLimit::default(),
            runs: TaskTracker::new(),
            run_limit: RunLimit::default(),
            uncounted_runs: TaskTracker::new(),
            retry_queue: RetryQueue::default(),
            renewal_queue: RenewalQueue::default(),
            stores,
            has_workflows,
            background: Mutex::default(),
            gauge_task: Mutex::default(),
        });
        engine.restart_gauge_task();
        engine
    }

    fn restart_gauge_task(self: &Arc<Self>) {
        let Ok(runtime) = Handle::try_current() else {
            return;
        };
        let task = runtime.spawn(update_gauges(Arc::downgrade(self)));
        if let Some(earlier) = self.gauge_task.lock().replace(task) {
            earlier.abort();
        }
    }

    /// Each request calls this.
    fn wake_background_tasks(self: &Arc<Self>) {
        let mut background = self.background.lock();
        background.requests += 1;
        if background.task.as_ref().is_none_or(JoinHandle::is_finished) {
            let engine = Arc::downgrade(self);
            let purge = purge(Weak::clone(&engine), self.stores.len());
            let work = join(purge, start_renewals(engine));
            background.task = Some(tokio::spawn(work));
            self.restart_gauge_task();
        }
    }

    /// The store of the runtime.
    pub(crate) fn store(&self) -> &dyn Store {
        self.backend.store()
    }

    pub(crate) fn has_journals(&self) -> bool {
        self.store().journals().is_some()
    }

    /// How many handlers run now, whether or not their clients still wait.
    pub(crate) fn in_flight(&self) -> usize {
        self.runs.len()
    }

    /// Waits until no handler runs and the store has accepted every write. After `limit` this
    /// fails, with the number of handlers and writes that are left.
    pub(crate) async fn drain(&self, limit: Duration) -> Result<(), usize> {
        // The writes come last, because a handler that ends can add a write to the retry queue.
        let all = [&self.runs, &self.uncounted_runs, &self.retry_queue.tasks];
        let drained = async {
            for tasks in all {
                tasks.close();
                tasks.wait().await;
            }
        };
        if timeout(limit, drained).await.is_ok() {
            return Ok(());
        }
        match all.iter().map(|tasks| tasks.len()).sum() {
            0 => Ok(()),
            left => Err(left),
        }
    }
}

impl Request {
    pub(crate) fn new(
        engine: Arc<Engine>,
        key: StorageKey,
        scope: Scope,
        fingerprint: Fingerprint,
        policy: Policy,
        kind: HandlerKind,
    ) -> Arc<Self> {
        let (backend, workflow) = match kind {
            HandlerKind::Plain => (engine.backend.clone(), None),
            HandlerKind::Transaction(transaction) => (Backend::Transaction(transaction), None),
            HandlerKind::Workflow(workflow) => (engine.backend.clone(), Some(workflow)),
        };
        Arc::new(Self {
            engine,
            key,
            fingerprint,
            token: Token::unique(),
            policy,
            backend,
            scope,
            workflow,
            whole_run_version: Mutex::default(),
            span: Mutex::new(Span::none()),
        })
    }

    pub(crate) fn span(&self) -> Span {
        self.span.lock().clone()
    }

    /// Sets the span of this request until the guard is dropped. The queues of the engine can keep
    /// a request for much longer, and must not keep its trace open.
    pub(crate) fn attach_span(self: &Arc<Self>, span: Span) -> impl Send + use<> {
        (!span.is_disabled()).then(|| {
            *self.span.lock() = span;
            scopeguard::guard(Arc::clone(self), |request| {
                *request.span.lock() = Span::none();
            })
        })
    }

    pub(crate) fn store(&self) -> &dyn Store {
        self.backend.store()
    }

    /// Replays `record` if it has the fingerprint of this request. Otherwise the request is
    /// rejected.
    fn answer(&self, record: Arc<Record>) -> Admission {
        if record.response().is_none() {
            return self.reject_unfinished(&record.fingerprint);
        }
        match self.compare(&record.fingerprint) {
            Ok(()) => Admission::Replay(record),
            Err(rejection) => Admission::Reject(rejection),
        }
    }

    /// Fails if `stored` is the fingerprint of a different request.
    fn compare(&self, stored: &Fingerprint) -> Result<(), Rejection> {
        match stored.compare(&self.fingerprint) {
            Payloads::Same => Ok(()),
            Payloads::Different => Err(Rejection::KeyReused),
            Payloads::Incomparable => {
                events::incomparable(self, stored);
                Err(Rejection::RecordUnreadable)
            }
        }
    }

    /// Like [`compare`](Self::compare), for an earlier request that has not finished.
    fn compare_unfinished(&self, stored: &Fingerprint) -> Result<(), Rejection> {
        self.compare(stored).map_err(|rejection| match rejection {
            Rejection::KeyReused => Rejection::KeyInUse,
            rejection => rejection,
        })
    }

    /// Like [`compare`](Self::compare), for a running request, which may have opened a journal.
    fn compare_running(&self, running: &Fingerprint) -> Result<(), Rejection> {
        if self.workflow.is_some() || self.is_unknown_if_lost() {
            self.compare_unfinished(running)
        } else {
            self.compare(running)
        }
    }

    /// Rejects this request, because an earlier one with the fingerprint `stored` is unfinished and
    /// cannot be continued.
    fn reject_unfinished(&self, stored: &Fingerprint) -> Admission {
        if let Err(rejection) = self.compare_unfinished(stored) {
            return Admission::Reject(rejection);
        }
        events::outcome_unknown(self);
        Admission::Reject(Rejection::OutcomeUnknown)
    }

    /// Rejects this request, because its key has a journal that it must not take over.
    fn reject_journal(&self, stored: &JournalEntry) -> Admission {
        let Ok(journal) = Journal::read(stored) else {
            return Admission::Reject(Rejection::RecordUnreadable);
        };
        if journal.is_whole_run() {
            return self.reject_unfinished(&journal.fingerprint);
        }
        if journal.is_open()
            && let Err(rejection) = self.compare_unfinished(&journal.fingerprint)
        {
            return Admission::Reject(rejection);
        }
        let rejection = match &self.workflow {
            Some(workflow) => workflow.rejection(&journal),
            None => Rejection::WorkflowUnavailable,
        };
        if rejection == Rejection::WorkflowUnavailable {
            events::workflow_unavailable(self, &journal);
        }
        Admission::Reject(rejection)
    }

    /// The reference of the workflow of this request, for its problems.
    pub(crate) fn reference(&self) -> Option<String> {
        self.workflow.as_ref()?.reference()
    }

    /// The total number of claims and renewals without an answer, from all requests. Such a claim
    /// may still reach the store after its request has released it. `None` for a store in this
    /// process and in a transaction, where this cannot happen.
    fn unanswered_claims(&self) -> Option<u64> {
        match &self.backend {
            Backend::Leased(store) => Some(store.unanswered_claims.load(Ordering::Relaxed)),
            _ => None,
        }
    }

    /// True if `unanswered_claims` has changed since this request began, when it was `earlier`.
    /// Then a claim of this request may still reach the store, even after its release.
    fn may_have_late_claim(&self, earlier: Option<u64>) -> bool {
        self.unanswered_claims() != earlier
    }

    fn is_transactional(&self) -> bool {
        matches!(self.backend, Backend::Transaction(_))
    }

    fn claim(&self) -> Claim {
        Claim {
            token: self.token,
            fingerprint: self.fingerprint,
            lease: self.policy.lease,
        }
    }

    /// How long the store keeps a claim that is not renewed.
    fn claim_lifetime(&self) -> Duration {
        match self.backend {
            // Other requests see this claim only if the handler has committed the transaction
            // itself. Then its outcome is unknown, and the claim keeps retries from running.
            Backend::Transaction(_) => self.policy.retention,
            Backend::InProcess(_) | Backend::Leased(_) => self.policy.lease,
        }
    }
}
