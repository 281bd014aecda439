//! A circuit breaker: once the store is known to be down, requests do not wait for it any more.

use std::{
    any::Any,
    error::Error,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use scopeguard::{ScopeGuard, guard};
use tokio::{
    runtime::Handle,
    sync::watch,
    time::{sleep, timeout},
};

use crate::{
    clock::{self, Instant},
    error::{StoreError, StoreErrorKind},
    record::Token,
    storage_key::StorageKey,
    store::{self, Entry, EntryVersion, JournalEntry, JournalSet, ListPosition, Put, Store, Swap},
};

/// The time limit of the first probe. Requests wait for this probe. The limit is enough to open a
/// new connection. A store that asks for more [time](Store::timeout), such as a database, also gets
/// more time for its probes.
const FIRST_PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// The time limit of all probes after the first one. No request waits for them, so they may take
/// longer.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1200);
/// The first pause between two probes. Each further pause is twice as long.
const MIN_PROBE_PAUSE: Duration = Duration::from_millis(50);
const MAX_PROBE_PAUSE: Duration = Duration::from_millis(500);
/// The minimum time limit if a command is sent a second time. The first limit may have been too
/// short for an answer that contains a large response.
const RETRY_TIMEOUT: Duration = Duration::from_millis(500);
/// The minimum timeout for listing or counting journals.
const INDEX_TIMEOUT: Duration = Duration::from_secs(5);

/// A store with a time limit for each command.
///
/// If a command gets no answer, its connection may be dead. So the store is probed, and the command
/// is sent once more if the probe succeeds. If the probe fails, the store counts as down: all
/// commands fail at once until a later probe succeeds.
pub(super) struct CircuitBreaker {
    store: Arc<dyn Store>,
    /// The time limit of a command. A command that stores a large response gets more time.
    pub(super) timeout: Duration,
    circuit: watch::Sender<Circuit>,
    /// How many commands and probes the store has answered. Starts at 1, because 0 in
    /// `Circuit::Closed` means "no successful probe yet".
    answers: AtomicU64,
    /// How many claims and renewals of all requests got no answer. Such a claim can still reach the
    /// store later, even after its release. So a request sends its release again if this number has
    /// changed since the request began.
    pub(super) unanswered_claims: AtomicU64,
    /// A reference for the task that probes. It is weak, so that the task ends when the circuit
    /// breaker is dropped.
    this: Weak<Self>,
}

#[derive(Debug, Clone, Copy)]
enum Circuit {
    /// The store works, so commands are sent to it. `answers` is a copy of
    /// `CircuitBreaker::answers` from the last successful probe, or 0 without such a probe. While
    /// the two are equal, the store has answered no command since.
    Closed { answers: u64 },
    /// A command has failed. New commands wait for the first probe.
    Probing,
    /// The store is down. Commands fail at once, with an error of this kind.
    Open {
        since: Instant,
        error: StoreErrorKind,
    },
}

impl CircuitBreaker {
    /// `store_timeout` is the time limit of a command, unless the store asks for more.
    pub(super) fn new(store: Arc<dyn Store>, store_timeout: Duration) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            timeout: store_timeout.max(store.timeout()),
            store,
            circuit: watch::Sender::new(Circuit::Closed { answers: 0 }),
            answers: AtomicU64::new(1),
            unanswered_claims: AtomicU64::new(0),
            this: Weak::clone(this),
        })
    }

    /// When the store went down, if it is down now.
    pub(super) fn down_since(&self) -> Option<Instant> {
        match *self.circuit.borrow() {
            Circuit::Open { since, .. } => Some(since),
            _ => None,
        }
    }

    /// Waits until the store is known to work.
    pub(super) async fn until_closed(&self) {
        let is_closed = |circuit: &Circuit| matches!(circuit, Circuit::Closed { .. });
        // This cannot fail, because `self` keeps the sender.
        drop(self.circuit.subscribe().wait_for(is_closed).await);
    }

    /// Fails if the store is down. After the first failed command, a probe finds out whether it is.
    /// This function waits for the result.
    async fn check(&self) -> Result<(), StoreError> {
        let mut circuit = *self.circuit.borrow();
        if let Circuit::Probing = circuit {
            let mut probing = self.circuit.subscribe();
            let is_known = |circuit: &Circuit| !matches!(circuit, Circuit::Probing);
            if let Ok(known) = probing.wait_for(is_known).await {
                circuit = *known;
            }
        }
        match circuit {
            Circuit::Open { error, .. } => Err(StoreError::of(error, "the store does not answer")),
            _ => Ok(()),
        }
    }

    async fn send<T, F>(
        &self,
        mut limit: Duration,
        is_claim: bool,
        command: impl Fn() -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, StoreError>> + Unpin,
    {
        self.check().await.map_err(StoreError::never_sent)?;
        let (mut is_retry, mut is_probed) = (false, false);
        loop {
            let answers = self.answers.load(Ordering::Relaxed);
            let answer = clock::within(limit, command()).await;
            let is_timeout = answer.is_none();
            let error = match answer {
                Some(Err(error)) if is_outage(&error) => error,
                Some(answer) => {
                    self.answers.fetch_add(1, Ordering::Relaxed);
                    return answer;
                }
                None => {
                    StoreError::unavailable(format!("the store gave no answer within {limit:?}"))
                }
            };
            self.unanswered_claims
                .fetch_add(is_claim.into(), Ordering::Relaxed);
            limit = limit.max(RETRY_TIMEOUT);
            if !is_retry && self.answers.load(Ordering::Relaxed) != answers {
                // The store has answered another command or a probe meanwhile, so it works. This
                // command is sent again without a new probe, because a probe of Redis closes the
                // connection that other commands use.
                is_retry = true;
                continue;
            }
            if is_timeout || !is_probed {
                self.start_probing(is_timeout);
            }
            if is_probed {
                let message = "the store answers probes, but not this command";
                return Err(StoreError::busy(message).because(error));
            }
            (is_retry, is_probed) = (true, true);
            if let Err(down) = self.check().await {
                return Err(down.because(error));
            }
        }
    }

    /// Lists or counts journals. This can be slow on a healthy store, so a timeout does not open
    /// the circuit.
    async fn query_index<T>(
        &self,
        query: impl Future<Output = store::Result<T>> + Unpin,
    ) -> store::Result<T> {
        self.check().await?;
        let answer = clock::within(self.timeout.max(INDEX_TIMEOUT), query).await;
        answer.unwrap_or_else(|| {
            Err(StoreError::busy(
                "the list of journals was not read in time",
            ))
        })
    }

    /// Starts a task that probes the store until it works.
    fn start_probing(&self, is_timeout: bool) {
        let mut pause = Duration::ZERO;
        let is_first = self.circuit.send_if_modified(|circuit| {
            let Circuit::Closed { answers } = *circuit else {
                return false;
            };
            *circuit = Circuit::Probing;
            if is_timeout && answers == self.answers.load(Ordering::Relaxed) {
                // The store answers probes, but no commands. The error `Busy` refuses new requests.
                // With `Unavailable`, their handlers could run without a claim.
                pause = MAX_PROBE_PAUSE;
                *circuit = Circuit::Open {
                    since: clock::now(),
                    error: StoreErrorKind::Busy,
                };
            }
            true
        });
        if is_first {
            drop(Handle::current().spawn(probe(Weak::clone(&self.this), pause)));
        }
    }
}

/// True if the store cannot be reached. A store that can be read but not written is no outage,
/// because it still returns records.
fn is_outage(error: &StoreError) -> bool {
    error.kind() == StoreErrorKind::Unavailable && !error.is_read_only()
}

/// Probes the store until it works.
async fn probe(circuit_breaker: Weak<CircuitBreaker>, mut pause: Duration) {
    // This task may end too early, because it panics or its Tokio runtime ends. Then the next
    // command must find out whether the store works. Without this, the circuit would stay open for
    // ever.
    let close = guard(Weak::clone(&circuit_breaker), |circuit_breaker| {
        if let Some(this) = circuit_breaker.upgrade() {
            this.circuit.send_replace(Circuit::Closed { answers: 0 });
        }
    });
    let since = clock::now();
    let mut is_first = true;
    loop {
        if !pause.is_zero() {
            sleep(pause).await;
        }
        pause = (pause * 2).clamp(MIN_PROBE_PAUSE, MAX_PROBE_PAUSE);
        let Some(this) = circuit_breaker.upgrade() else {
            return;
        };
        let needed = this.store.timeout();
        let first = this.timeout.min(FIRST_PROBE_TIMEOUT.max(needed / 2));
        let limit = if is_first {
            first
        } else {
            PROBE_TIMEOUT.max(needed)
        };
        let error = match timeout(limit, this.store.probe()).await {
            Ok(Ok(())) => {
                let answers = this.answers.fetch_add(1, Ordering::Relaxed) + 1;
                ScopeGuard::into_inner(close);
                this.circuit.send_replace(Circuit::Closed { answers });
                if !is_first {
                    tracing::info!(down = ?since.elapsed(), "the idempotency store works again");
                }
                return;
            }
            Ok(Err(error)) => error,
            Err(_) => StoreError::unavailable(format!("no answer to a probe within {limit:?}")),
        };
        if is_first {
            tracing::warn!(
                error = &error as &(dyn Error + 'static),
                "the idempotency store is down: requests do not use it until it answers again"
            );
        }
        is_first = false;
        let error = StoreErrorKind::Unavailable;
        this.circuit.send_replace(Circuit::Open { since, error });
    }
}

#[async_trait]
impl Store for CircuitBreaker {
    async fn get(&self, key: &StorageKey) -> store::Result<Option<Entry>> {
        self.send(self.timeout, false, || self.store.get(key)).await
    }

    async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> store::Result<Put> {
        let is_claim = !matches!(entry, Entry::Record { .. });
        let operation = if is_claim { "claim" } else { "complete" };
        let limit = self.timeout.saturating_add(entry.transfer_time());
        tracing::trace!(%key, "{operation}: sent to the store");
        let put = self.send(limit, is_claim, || {
            self.store.put(key, entry.clone(), lifetime)
        });
        let put = put.await;
        tracing::trace!(%key, "{operation}: answered by the store");
        put
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>, StoreError> {
        self.send(self.timeout, false, || self.store.remove(key, token))
            .await
    }

    async fn swap(
        &self,
        key: &StorageKey,
        expected: EntryVersion,
        new: Option<Entry>,
        lifetime: Duration,
    ) -> store::Result<Swap> {
        let transfer_time = new.as_ref().map_or(Duration::ZERO, Entry::transfer_time);
        // A takeover that arrives late holds the key, like a late claim.
        let is_claim = matches!(new, Some(Entry::Journal(_)));
        let swap = || self.store.swap(key, expected, new.clone(), lifetime);
        self.send(self.timeout.saturating_add(transfer_time), is_claim, swap)
            .await
    }

    async fn list_journals(
        &self,
        after: ListPosition,
        limit: usize,
    ) -> store::Result<Vec<(StorageKey, JournalEntry)>> {
        self.query_index(self.store.list_journals(after, limit))
            .await
    }

    async fn count_journals(&self, set: JournalSet) -> store::Result<usize> {
        self.query_index(self.store.count_journals(set)).await
    }

    fn has_journals(&self) -> bool {
        self.store.has_journals()
    }

    fn namespace(&self) -> &str {
        self.store.namespace()
    }

    fn sql_store(&self) -> Option<&dyn Any> {
        self.store.sql_store()
    }

    async fn purge(&self) -> store::Result<u64> {
        self.store.purge().await
    }

    async fn changed(&self, key: &StorageKey) {
        self.store.changed(key).await;
    }
}
