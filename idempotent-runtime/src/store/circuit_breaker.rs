//! A circuit breaker: once the store is known to be down, requests do not wait for it any more.
//!
//! ```text
//!               a command fails                the store is down
//!   Closed ───────────────────────► Probing ───────────────────────► Open
//!   commands are sent               commands wait                    commands fail at once
//!     ▲                                │                               │
//!     └────────────────────────────────┴───────────────────────────────┘
//!                   a probe finds that the store is not down
//! ```
//!
//! If the store answers probes but no commands, the circuit goes from `Closed` directly to `Open`.
//! The store then counts as busy, and not as down.

use std::{
    any::Any,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use parking_lot::Mutex;
use scopeguard::{ScopeGuard, guard};
use tokio::{
    select,
    sync::Notify,
    time::{sleep, sleep_until, timeout},
};

use super::{
    AgeRange, CallerId, Claim, Entry, EntryVersion, JournalEntry, JournalList, JournalStats,
    Journals, ListPosition, Put, Store, Swap, command_timeout, journals_of, namespace_of,
    stall::StallDetector,
};
use crate::{
    clock::{self, Instant},
    error::{StoreError, StoreErrorKind},
    key::StorageKey,
    probe,
    record::Token,
    settings::Settings,
    store,
    telemetry::metrics::RouteMetrics,
};

/// If a command still fails after a probe, further failures start no probe for this time. Each
/// probe opens a connection.
const PROBE_BACKOFF: Duration = Duration::from_secs(1);
/// The first interval between two probes. Each further interval is twice as long.
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(50);
const MAX_PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// If the task that probes has not run for this time, the process was suspended. The store may have
/// come back meanwhile, so the last result is stale.
const MAX_PROBE_PAUSE: Duration = Duration::from_secs(2);
/// The minimum timeout if a command is sent again. The first limit may have been too short
/// for an answer that contains a large response.
const RETRY_TIMEOUT: Duration = Duration::from_millis(500);
/// The minimum timeout for listing or counting journals.
const INDEX_TIMEOUT: Duration = Duration::from_secs(5);

/// A store with a timeout for each command.
///
/// A command that gets no answer is sent up to three times. If the store has answered something else
/// meanwhile, the command is repeated at once. Otherwise, or if it fails again, its connection may be
/// dead. So the store is probed, and the command is sent a last time unless the store is down. While
/// the store is down, all commands fail at once, renewals too.
///
/// Only a probe decides that the store is down: the store cannot be reached, or gives no answer for
/// the grace period. Other failed commands return `Busy`, so that no handler fails open.
pub(crate) struct CircuitBreaker {
    store: Arc<dyn Store>,
    /// The timeout of a command. A command that stores a large response gets more time.
    timeout: Duration,
    grace_period: Duration,
    circuit: Mutex<Circuit>,
    /// A `watch` channel would wake the waiting commands in a random order, so a test could not
    /// repeat an outage.
    circuit_changed: Notify,
    /// When the task that probes has last run. The age of its last result would not show a
    /// suspension, because a probe can be slow.
    probe_ran_at: Mutex<Instant>,
    /// When a command last failed although it was sent after a probe.
    failed_after_probe: Mutex<Option<Instant>>,
    /// The last log line about a failed probe. `None` after a successful probe.
    logged_failure: Mutex<Option<String>>,
    /// How many commands and probes the store has answered.
    answers: AtomicU64,
    /// How many claims and renewals of all requests got no answer. Such a claim can still reach the
    /// store later, even after its release. So a request sends its release again if this number has
    /// changed since the request began.
    unanswered_claims: AtomicU64,
    stalls: StallDetector,
    /// A reference for the task that probes. It is weak, so that the task ends when the circuit
    /// breaker is dropped.
    this: Weak<Self>,
}

/// What happens to new commands. A [renewal](CommandKind::Renewal) has its own rule.
#[derive(Debug, Clone, Copy)]
enum Circuit {
    /// The store works, so commands are sent to it. `answers_at_probe` is the value of
    /// `CircuitBreaker::answers` after the probe that has closed the circuit, if there was one. While
    /// the two are equal, the store has answered no command since.
    Closed { answers_at_probe: Option<u64> },
    /// A command has failed. New commands wait until probes show whether the store is down.
    Probing,
    /// The store is down, or answers only probes. Commands fail at once, with an error of this
    /// kind.
    Open {
        since: Instant,
        error: StoreErrorKind,
        /// True if only a part of the store is down, and entries can still be read.
        is_readable: bool,
    },
}

impl Circuit {
    /// The next command finds out whether the store works.
    const UNPROBED: Self = Self::Closed {
        answers_at_probe: None,
    };

    /// False while the store is only busy, or is being probed.
    fn is_down(self) -> bool {
        matches!(self, Self::Open { error, .. } if error == StoreErrorKind::Unavailable)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CommandKind {
    /// The command holds the key if it reaches the store late.
    Claim,
    /// Like `Claim`, but the command is sent unless the store is down. Under a flood, the circuit
    /// closes only for moments, and a lease would expire while its renewal waits for them.
    Renewal,
    Other,
}

/// How a command has failed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CommandFailure {
    Timeout,
    Error,
}

impl CircuitBreaker {
    /// The timeout of a command comes from `settings`, unless the store asks for more.
    pub(crate) fn new(store: Arc<dyn Store>, settings: &Settings) -> Arc<Self> {
        RouteMetrics::unknown().begin_failures(&["probe"]);
        Arc::new_cyclic(|this| Self {
            timeout: settings.store_timeout.max(store.timeout()),
            grace_period: settings.store_grace_period,
            probe_ran_at: Mutex::new(clock::now()),
            failed_after_probe: Mutex::default(),
            logged_failure: Mutex::default(),
            store,
            circuit: Mutex::new(Circuit::UNPROBED),
            circuit_changed: Notify::new(),
            answers: AtomicU64::new(0),
            unanswered_claims: AtomicU64::new(0),
            stalls: StallDetector::default(),
            this: Weak::clone(this),
        })
    }

    pub(crate) fn unanswered_claims(&self) -> u64 {
        self.unanswered_claims.load(Ordering::Relaxed)
    }

    /// See [`StallDetector::recovery_end`].
    pub(crate) fn recovery_end(&self, lease: Duration) -> Option<Instant> {
        self.stalls.recovery_end(lease)
    }

    /// When the circuit opened, if it is open now. The store is then down, or answers only probes.
    pub(crate) fn open_since(&self) -> Option<Instant> {
        match *self.circuit.lock() {
            Circuit::Open { since, .. } => Some(since),
            _ => None,
        }
    }

    /// Waits until the store is known to work.
    pub(crate) async fn until_closed(&self) {
        self.wait_for(|circuit| matches!(circuit, Circuit::Closed { .. }))
            .await;
    }

    /// Waits while the store is down, but not while it is only busy.
    pub(crate) async fn until_reachable(&self) {
        self.wait_for(|circuit| !circuit.is_down()).await;
    }

    async fn wait_for(&self, is_wanted: fn(Circuit) -> bool) -> Circuit {
        loop {
            // Listens before the circuit is read, so that no change is missed.
            let change = self.circuit_changed.notified();
            let circuit = *self.circuit.lock();
            if is_wanted(circuit) {
                return circuit;
            }
            change.await;
        }
    }

    fn set_circuit(&self, circuit: Circuit) {
        *self.circuit.lock() = circuit;
        self.circuit_changed.notify_waiters();
    }

    /// Fails if the store is down. After the first failed command, a probe finds out whether it is.
    /// This function waits for the result.
    async fn check(&self) -> Result<(), StoreError> {
        let is_known = |circuit| !matches!(circuit, Circuit::Probing);
        match self.wait_for(is_known).await {
            Circuit::Open {
                error, is_readable, ..
            } if !self.is_stale() => {
                Err(StoreError::of(error, "the store does not answer").readable(is_readable))
            }
            _ => Ok(()),
        }
    }

    fn is_stale(&self) -> bool {
        self.probe_ran_at.lock().elapsed() > MAX_PROBE_PAUSE
    }

    /// Keeps `probe_ran_at` current during a probe. Returns if the process was suspended.
    async fn heartbeat(&self) {
        while !self.is_stale() {
            *self.probe_ran_at.lock() = clock::now();
            sleep(MAX_PROBE_INTERVAL).await;
        }
    }

    /// Sends a command that only one kind of store has. It must be safe to repeat.
    #[cfg(feature = "postgres")]
    pub(crate) async fn call<T, F>(
        &self,
        kind: CommandKind,
        command: impl Fn() -> F,
    ) -> store::Result<T>
    where
        F: Future<Output = store::Result<T>>,
    {
        let command = || Box::pin(command());
        self.send(self.timeout, kind, command).await
    }

    async fn send<T, F>(
        &self,
        mut limit: Duration,
        kind: CommandKind,
        command: impl Fn() -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, StoreError>> + Unpin,
    {
        if kind != CommandKind::Renewal || self.circuit.lock().is_down() {
            self.check().await.map_err(StoreError::without_effect)?;
        }
        let mut is_retry = false;
        let mut is_probed = false;
        loop {
            let answers = self.answers.load(Ordering::Relaxed);
            let is_open = || self.open_since().is_some();
            let answer = command_timeout::with_timeout(limit, command(), is_open).await;
            let failure = match answer {
                Some(_) => CommandFailure::Error,
                None => CommandFailure::Timeout,
            };
            let error = match answer {
                Some(Err(error)) if error.kind() == StoreErrorKind::Unavailable => error,
                Some(answer) => {
                    self.answers.fetch_add(1, Ordering::Relaxed);
                    return answer;
                }
                None => StoreError::no_answer(format!("the store timed out after {limit:?}")),
            };
            if kind != CommandKind::Other {
                self.unanswered_claims.fetch_add(1, Ordering::Relaxed);
            }
            limit = limit.max(RETRY_TIMEOUT);
            if !is_retry && self.answers.load(Ordering::Relaxed) != answers {
                // The store has answered another command or a probe meanwhile, so it works. This
                // command is sent again without a new probe, because a probe of Redis closes the
                // connection that other commands use.
                is_retry = true;
                continue;
            }
            if is_probed {
                *self.failed_after_probe.lock() = Some(clock::now());
            }
            let is_probing = self.start_probing(failure);
            if is_probed || !is_probing {
                let message = "the store is not down, but this command has failed";
                return Err(StoreError::busy(message).with_source(error));
            }
            is_retry = true;
            is_probed = true;
            let probed = match kind {
                // The next renewal must not wait for a slow probe.
                CommandKind::Renewal => timeout(limit, self.check())
                    .await
                    .unwrap_or_else(|_| Err(StoreError::busy("the store is still being probed"))),
                _ => self.check().await,
            };
            probed.map_err(|down| down.with_source(error))?;
        }
    }

    /// A store that is down may still be readable, such as a cache without its lock. Then a stored
    /// entry still rejects the `entry` whose `put` has failed.
    async fn reject_while_down(
        &self,
        key: &StorageKey,
        entry: &Entry,
        put: store::Result<Put>,
    ) -> store::Result<Put> {
        if put.as_ref().is_err_and(StoreError::is_readable)
            && let Some(stored) = self.read_while_down(key).await?
            && !entry.may_replace(&stored)
        {
            return Ok(Put::Rejected { stored });
        }
        put
    }

    async fn read_while_down(&self, key: &StorageKey) -> store::Result<Option<Entry>> {
        let stored = clock::suspend_aware_timeout(self.timeout, self.store.get(key)).await;
        let stored = stored.unwrap_or_else(|| Err(StoreError::no_answer("the read timed out")));
        stored.map_err(|error| match error.kind() {
            // Only a probe decides that the rest of the store is down too.
            StoreErrorKind::Unavailable => {
                StoreError::busy("the store could not be read").with_source(error)
            }
            _ => error,
        })
    }

    /// Lists or counts journals. This can be slow on a healthy store, so the query is not repeated.
    async fn query_index<T>(
        &self,
        query: impl Future<Output = store::Result<T>> + Unpin,
    ) -> store::Result<T> {
        self.check().await?;
        let answers = self.answers.load(Ordering::Relaxed);
        let limit = self.timeout.max(INDEX_TIMEOUT);
        if let Some(answer) = clock::suspend_aware_timeout(limit, query).await {
            return answer.inspect(|_| _ = self.answers.fetch_add(1, Ordering::Relaxed));
        }
        if self.answers.load(Ordering::Relaxed) == answers {
            // The connection may be dead, and an idle worker sends no other command. With
            // `Timeout`, a second slow list would open the circuit, and reject all requests.
            self.start_probing(CommandFailure::Error);
        }
        Err(StoreError::busy(
            "the list of journals was not read in time",
        ))
    }

    /// Starts a task that probes the store, unless one is running. Returns false during the backoff
    /// after a probe that did not help.
    fn start_probing(&self, failure: CommandFailure) -> bool {
        let failed = *self.failed_after_probe.lock();
        let mut interval = Duration::ZERO;
        // Nobody waits for a closed circuit to change, so nobody is notified.
        let mut circuit = self.circuit.lock();
        let Circuit::Closed { answers_at_probe } = *circuit else {
            return true;
        };
        let answers = self.answers.load(Ordering::Relaxed);
        *self.probe_ran_at.lock() = clock::now();
        if failure == CommandFailure::Timeout && answers_at_probe == Some(answers) {
            // The store answers probes, but no commands. The error `Busy` rejects new requests.
            // With `Unavailable`, their handlers could run without a claim.
            interval = MAX_PROBE_INTERVAL;
            *circuit = Circuit::Open {
                since: clock::now(),
                error: StoreErrorKind::Busy,
                is_readable: false,
            };
        } else if failed.is_some_and(|failed| failed.elapsed() < PROBE_BACKOFF) {
            return false;
        } else {
            *circuit = Circuit::Probing;
        }
        drop(circuit);
        drop(tokio::spawn(probe(
            Weak::clone(&self.this),
            answers,
            interval,
        )));
        true
    }

    /// Logs the error of a probe if it differs from the last one.
    fn log_failure(&self, state: &str, error: &StoreError) {
        let error = format!("{error:#}");
        let line = format!("{state}: {error}");
        if self.logged_failure.lock().replace(line.clone()) != Some(line) {
            tracing::warn!(%error, "the idempotency store {state}");
        }
    }
}

/// Probes the store until it answers, and keeps the circuit open while the store is down. `answers`
/// is the number of answers before the first probe.
async fn probe(circuit_breaker: Weak<CircuitBreaker>, answers: u64, mut interval: Duration) {
    // This task may end without a result, because it was suspended, it panics or its Tokio runtime
    // ends. Then the next command must find out whether the store works. Without this, the circuit
    // would stay open forever.
    let close = guard(Weak::clone(&circuit_breaker), |circuit_breaker| {
        if let Some(this) = circuit_breaker.upgrade() {
            this.set_circuit(Circuit::UNPROBED);
        }
    });
    let since = clock::now() + interval;
    let mut next_probe = since;
    let mut is_down = false;
    let this = loop {
        if next_probe > clock::now() {
            sleep_until(next_probe).await;
        }
        interval = (interval * 2).clamp(MIN_PROBE_INTERVAL, MAX_PROBE_INTERVAL);
        next_probe = clock::now() + interval;
        let Some(this) = circuit_breaker.upgrade() else {
            return;
        };
        let mut limit = this.grace_period;
        if is_down {
            // This probe may hang on a dead connection although the store is back. The next probe
            // then still ends the outage within one grace period.
            limit = (limit * 9 / 10).max(this.timeout);
        }
        let probed = select! {
            biased;
            () = this.heartbeat() => {
                // In an overloaded process, no further probe would end either.
                let error = StoreError::busy("this process was suspended or blocked");
                return this.log_failure("may work, so requests use it", &error);
            }
            probed = probe::with_timeout(limit, this.store.probe()) => probed,
        };
        let error = match probed {
            Ok(()) => {
                if this.logged_failure.lock().take().is_some() {
                    let down = is_down.then(|| tracing::field::debug(since.elapsed()));
                    tracing::info!(down, "the idempotency store works again");
                }
                break this;
            }
            Err(error) => error,
        };
        let has_answered = this.answers.load(Ordering::Relaxed) != answers;
        if error.kind() != StoreErrorKind::Unavailable || has_answered {
            // The circuit closes, because existing connections may still work.
            this.log_failure(
                "is not down, but a probe has failed: requests get a 503 if their commands fail \
                 too",
                &error,
            );
            break this;
        }
        is_down |= !error.is_no_answer() || since.elapsed() >= this.grace_period;
        if is_down {
            this.stalls.note_failure(since);
            // The alert needs frequent failures, and requests may be rare.
            RouteMetrics::unknown().degraded("probe");
            this.log_failure(
                "is down: requests do not use it until it answers again",
                &error,
            );
            this.set_circuit(Circuit::Open {
                since,
                error: StoreErrorKind::Unavailable,
                is_readable: error.is_readable(),
            });
        }
    };
    let answers_at_probe = Some(this.answers.fetch_add(1, Ordering::Relaxed) + 1);
    ScopeGuard::into_inner(close);
    this.set_circuit(Circuit::Closed { answers_at_probe });
}

#[async_trait]
impl Store for CircuitBreaker {
    async fn get(&self, key: &StorageKey) -> store::Result<Option<Entry>> {
        self.send(self.timeout, CommandKind::Other, || self.store.get(key))
            .await
    }

    async fn get_for_worker(&self, key: &StorageKey) -> store::Result<Option<Entry>> {
        let get = || self.store.get_for_worker(key);
        self.send(self.timeout, CommandKind::Other, get).await
    }

    async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> store::Result<Put> {
        let (kind, operation) = match entry {
            Entry::Record { .. } => (CommandKind::Other, "complete"),
            _ => (CommandKind::Claim, "claim"),
        };
        let limit = self.timeout.saturating_add(entry.transfer_time());
        tracing::trace!(%key, "{operation}: sent to the store");
        // Without the `*`, this would call `Store for Arc`, which boxes the future once more.
        let store = &*self.store;
        let put = self.send(limit, kind, || store.put(key, entry.clone(), lifetime));
        let put = self.stalls.watch(put).await;
        tracing::trace!(%key, "{operation}: answered by the store");
        match kind {
            CommandKind::Claim => self.reject_while_down(key, &entry, put).await,
            _ => put,
        }
    }

    async fn put_renewal(&self, key: &StorageKey, claim: Claim) -> store::Result<Put> {
        let renew = || self.store.put_renewal(key, claim);
        let put = self.send(self.timeout, CommandKind::Renewal, renew);
        let put = self.stalls.watch(put).await;
        self.reject_while_down(key, &Entry::Claim(claim), put).await
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>, StoreError> {
        self.send(self.timeout, CommandKind::Other, || {
            self.store.remove(key, token)
        })
        .await
    }

    fn journals(&self) -> Option<&dyn Journals> {
        self.store.journals().and(Some(self))
    }

    async fn purge(&self) -> store::Result<u64> {
        self.store.purge().await
    }

    async fn changed(&self, key: &StorageKey) {
        self.store.changed(key).await;
    }
}

#[async_trait]
impl Journals for CircuitBreaker {
    async fn swap(
        &self,
        key: &StorageKey,
        expected: EntryVersion,
        new: Option<Entry>,
        lifetime: Duration,
    ) -> store::Result<Swap> {
        let transfer_time = new.as_ref().map_or(Duration::ZERO, Entry::transfer_time);
        let kind = match &new {
            Some(journal @ Entry::Journal(_)) if journal.version() == expected => {
                CommandKind::Renewal
            }
            // A takeover that arrives late holds the key, like a late claim.
            Some(Entry::Journal(_)) => CommandKind::Claim,
            _ => CommandKind::Other,
        };
        let journals = journals_of(&*self.store)?;
        let swap = || journals.swap(key, expected, new.clone(), lifetime);
        self.send(self.timeout.saturating_add(transfer_time), kind, swap)
            .await
    }

    async fn list(
        &self,
        list: JournalList,
        after: ListPosition,
        limit: usize,
    ) -> store::Result<Vec<(StorageKey, JournalEntry)>> {
        self.query_index(journals_of(&*self.store)?.list(list, after, limit))
            .await
    }

    async fn list_due(
        &self,
        workflow: &str,
        ages: AgeRange,
        after: ListPosition,
        limit: usize,
    ) -> store::Result<Vec<ListPosition>> {
        self.query_index(journals_of(&*self.store)?.list_due(workflow, ages, after, limit))
            .await
    }

    async fn count_open(&self, caller: CallerId) -> store::Result<usize> {
        self.query_index(journals_of(&*self.store)?.count_open(caller))
            .await
    }

    async fn stats(&self) -> store::Result<JournalStats> {
        self.query_index(journals_of(&*self.store)?.stats()).await
    }

    async fn stats_for_gauges(&self) -> store::Result<JournalStats> {
        self.query_index(journals_of(&*self.store)?.stats_for_gauges())
            .await
    }

    fn namespace(&self) -> &str {
        namespace_of(&*self.store)
    }

    /// Transactions use a `TransactionStore` instead.
    fn sql_store(&self) -> Option<&dyn Any> {
        None
    }
}
