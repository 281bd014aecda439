//! Lets only one of several requests with the same key ask the store and run its handler.
//!
//! The first request in this process is the leader. The others are its followers: they wait for the
//! leader's record. This works without the store, so it prevents duplicates in this process even
//! while the store is down.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use hashbrown::{HashMap, hash_map::Entry};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::timeout_at};
use tracing::Span;

use super::{Rejection, Request};
use crate::{
    clock::{self, Instant},
    key::{Fingerprint, StorageKey},
    record::Record,
    telemetry::{metrics::RouteMetrics, spans},
};

/// How many duplicates may wait for one key. Further ones get a 409 at once.
const MAX_FOLLOWERS: usize = 1000;

#[derive(Default)]
pub(super) struct SingleFlight(Mutex<HashMap<StorageKey, Arc<Flight>>>);

/// The progress of the leader's request. The followers wait for its changes.
pub(super) struct Flight {
    progress: Mutex<Progress>,
    progress_changed: Notify,
    /// True if the leader has found the claim of another process in the store. Then no follower may
    /// fail open.
    saw_other_claim: AtomicBool,
}

#[derive(Clone)]
enum Progress {
    /// The store has not answered the leader's claim yet, or its release if the leader's client has
    /// disconnected meanwhile.
    Undecided,
    /// A request with this key is running, in this process or in another process, or the store
    /// still has its claim. Followers with the same fingerprint wait for its record. Followers with
    /// a different fingerprint are rejected. The fingerprint is `None` if the claim is in an open
    /// transaction, where nobody can read it, or if encryption hides it.
    Running(Option<Fingerprint>),
    Succeeded(Arc<Record>),
    /// The store did not execute the claim of the leader, so the followers get a 503 too.
    StoreUnavailable,
    /// The leader has ended without a record. A follower may have missed `Running`, so this keeps
    /// its fingerprint.
    Failed(Option<Fingerprint>),
}

pub(super) enum FlightRole {
    Leader(Leader),
    Follower(Arc<Flight>),
}

/// How the wait of a follower has ended.
pub(super) enum WaitOutcome {
    Record(Arc<Record>),
    Reject(Rejection),
    /// The leader has ended without a record, so the follower must join again.
    LeaderFailed {
        /// True if the leader found the claim of another process. The follower must not fail open.
        saw_other_claim: bool,
    },
}

impl SingleFlight {
    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    #[cfg(feature = "operator")]
    pub(super) fn is_running(&self, key: &StorageKey) -> bool {
        let flight = self.0.lock().get(key).cloned();
        flight.is_some_and(|flight| {
            let progress = flight.progress.lock();
            matches!(*progress, Progress::Undecided | Progress::Running(Some(_)))
        })
    }

    pub(super) fn join(&self, request: &Arc<Request>) -> FlightRole {
        match self.0.lock().entry(request.key) {
            Entry::Occupied(flight) => FlightRole::Follower(Arc::clone(flight.get())),
            Entry::Vacant(free) => {
                let flight = Arc::new(Flight {
                    progress: Mutex::new(Progress::Undecided),
                    progress_changed: Notify::new(),
                    saw_other_claim: AtomicBool::new(false),
                });
                free.insert(Arc::clone(&flight));
                let request = Arc::clone(request);
                FlightRole::Leader(Leader { flight, request })
            }
        }
    }
}

/// While this value exists, no other request in this process asks the store about the same key. If
/// it is dropped without a record, one of the followers becomes the next leader.
pub(super) struct Leader {
    flight: Arc<Flight>,
    request: Arc<Request>,
}

impl Leader {
    /// Tells the followers to wait for the leader, and rejects followers with another fingerprint.
    /// `None` rejects nobody: the leader has failed, and its claim is still being removed. After
    /// that, any request can use the key.
    pub(super) fn report_run(&self, fingerprint: Option<Fingerprint>) {
        self.flight.set_progress(Progress::Running(fingerprint));
    }

    /// Tells the followers that a request of another process has the claim. `fingerprint` belongs
    /// to that request. The followers must fail closed, even if the store fails later.
    pub(super) fn report_other_claim(&self, fingerprint: Option<Fingerprint>) {
        self.flight.saw_other_claim.store(true, Ordering::Relaxed);
        self.flight.set_progress(Progress::Running(fingerprint));
    }

    /// Rejects all followers, because the store has failed. Otherwise they would ask the store one
    /// after another, and the last follower would wait for the sum of all timeouts.
    pub(super) fn report_unavailable_store(&self) {
        self.flight.set_progress(Progress::StoreUnavailable);
    }

    /// Gives the record to all followers, also to those that join later, until the leader is
    /// dropped.
    pub(super) fn publish(&self, record: Arc<Record>) {
        self.flight.set_progress(Progress::Succeeded(record));
    }
}

impl Drop for Leader {
    fn drop(&mut self) {
        let Request { engine, key, .. } = &*self.request;
        engine.flights.0.lock().remove(key);
        let running = match *self.flight.progress.lock() {
            Progress::Undecided => None,
            Progress::Running(fingerprint) => fingerprint,
            _ => return,
        };
        self.flight.set_progress(Progress::Failed(running));
    }
}

impl Flight {
    fn set_progress(&self, progress: Progress) {
        *self.progress.lock() = progress;
        self.progress_changed.notify_waiters();
    }

    /// Waits for the record of the leader.
    pub(super) async fn follow(
        self: Arc<Self>,
        request: &Request,
        timer: &mut WaitTimer,
    ) -> WaitOutcome {
        let mut is_waiting = false;
        loop {
            // Listens for a change before the progress is read. In the other order, a change
            // between the two would be missed.
            let change = self.progress_changed.notified();
            let progress = self.progress.lock().clone();
            let fingerprint = match progress {
                // The leader has not claimed the key yet. This wait needs no timeout, because each
                // command of the leader to the store has one.
                Progress::Undecided => {
                    change.await;
                    continue;
                }
                Progress::Running(fingerprint) => fingerprint,
                Progress::Succeeded(record) => return WaitOutcome::Record(record),
                Progress::StoreUnavailable => {
                    return WaitOutcome::Reject(Rejection::StoreUnavailable);
                }
                Progress::Failed(fingerprint) => {
                    let saw_other_claim = self.saw_other_claim.load(Ordering::Relaxed);
                    if !saw_other_claim || clock::now() < timer.deadline() {
                        return WaitOutcome::LeaderFailed { saw_other_claim };
                    }
                    // The time is over. The fingerprint decides how this request is rejected.
                    fingerprint
                }
            };
            if let Some(Err(rejection)) =
                fingerprint.map(|running| request.compare_running(&running))
            {
                return WaitOutcome::Reject(rejection);
            }
            // The map and the leader have one reference each. All other references belong to
            // followers.
            let followers = Arc::strong_count(&self).saturating_sub(2);
            let is_full = !is_waiting && followers > MAX_FOLLOWERS;
            is_waiting = true;
            let deadline = timer.deadline();
            if is_full || clock::now() >= deadline || timeout_at(deadline, change).await.is_err() {
                return WaitOutcome::Reject(Rejection::InFlight);
            }
        }
    }
}

/// Limits how long a request waits for an earlier request with the same key. Records the waiting
/// time as a metric.
pub(super) struct WaitTimer {
    limit: Duration,
    metrics: &'static RouteMetrics,
    span: Span,
    /// When the request began to wait. `None` if it did not have to wait.
    began: Option<Instant>,
}

impl WaitTimer {
    pub(super) fn new(request: &Request) -> Self {
        Self {
            limit: request.policy.wait,
            metrics: request.policy.metrics,
            span: request.span(),
            began: None,
        }
    }

    /// The time at which the request stops waiting. The first call of this method starts the
    /// waiting time.
    pub(super) fn deadline(&mut self) -> Instant {
        *self.began.get_or_insert_with(clock::now) + self.limit
    }
}

impl Drop for WaitTimer {
    fn drop(&mut self) {
        let wait = self.began.map(|began| began.elapsed());
        if let Some(wait) = wait {
            self.metrics.waited(wait);
        }
        spans::record_wait(&self.span, wait.unwrap_or_default());
    }
}
