//! Continues the journals that are due, without their clients.
//!
//! The worker is one more retry. It takes over a journal by the same compare-and-set as a request,
//! so every replica runs it all the time.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use axum::BoxError;
use futures_util::future::{join, join_all, join3};
use tokio::{runtime::Handle, sync::Semaphore, task::JoinHandle, time::sleep};
use tracing::Instrument as _;

use super::{
    attempt::Attempt,
    error::AttemptFailure,
    gauges::update_gauges,
    registry::{DueKeys, Registered, Registry},
};
use crate::{
    clock::{self, UnixMillis},
    engine::{Engine, Policy, Request, try_admit},
    journal::Journal,
    key::{Scope, StorageKey},
    store::{self, AgeRange, Entry, JournalEntry, ListPosition, Scan, ScanSchedule, journals_of},
    telemetry::{background::BackgroundTask, metrics, spans::OutcomeSpan},
};

const PAGE_SIZE: usize = 100;
/// Limits the delay of a journal that a poll has missed, or that the worker could not take over.
const MAX_FULL_SCAN_PAUSE: Duration = Duration::from_mins(2);
const MIN_LAG_INTERVAL: Duration = Duration::from_secs(30);
const MAX_LAG_INTERVAL: Duration = Duration::from_mins(2);
/// The lag needs a scan from the start of the index. The interval is this many times its duration.
const LAG_INTERVAL_FACTOR: u32 = 200;

impl Registry {
    /// Starts the worker and the gauges, unless they run. A request with a workflow calls this too,
    /// in case the Tokio runtime in which they were started has ended.
    pub(crate) fn start_worker(self: &Arc<Self>, engine: &Arc<Engine>) {
        let mut task = self.worker_task.lock();
        if !self.shutdown.is_cancelled()
            && task.as_ref().is_none_or(JoinHandle::is_finished)
            && let Ok(runtime) = Handle::try_current()
        {
            let gauges = update_gauges(Arc::downgrade(engine));
            let worker = Arc::new(Worker {
                engine: Arc::clone(engine),
                registry: Arc::clone(self),
                takeovers: BackgroundTask::new("worker"),
            });
            *task = Some(runtime.spawn(async {
                join(worker.run(), gauges).await;
            }));
        }
    }

    /// The worker starts no further attempt, and its attempts start no further step.
    pub(crate) fn stop_worker(&self) {
        self.shutdown.cancel();
    }
}

struct Worker {
    engine: Arc<Engine>,
    registry: Arc<Registry>,
    /// Separate from the listing task, so that damaged journals do not use up its log limit.
    takeovers: BackgroundTask,
}

/// The slots of one workflow. A provider that hangs delays only the workflows that call it.
struct Lane {
    workflow: &'static str,
    /// One permit for each running attempt. The semaphore is fair, so the journals that were listed,
    /// started and woken take turns.
    slots: Arc<Semaphore>,
}

impl Worker {
    async fn run(self: Arc<Self>) {
        let workflows = self.registry.workflows.iter().map(|workflow| {
            metrics::begin_workflow(workflow.name);
            join(self.work_on(workflow), self.report_lag(workflow.name))
        });
        self.registry
            .shutdown
            .run_until_cancelled(join_all(workflows))
            .await;
    }

    async fn work_on(self: &Arc<Self>, workflow: &Registered) {
        let settings = &self.engine.settings.workflows;
        if !settings.has_worker() {
            return;
        }
        let lane = Lane {
            workflow: workflow.name,
            slots: Arc::new(Semaphore::new(settings.worker_concurrency)),
        };
        let started = self.receive(&lane, &workflow.started);
        let woken = self.receive(&lane, &workflow.woken);
        join3(self.poll(&lane), started, woken).await;
    }

    /// Continues the journals that this process has started or woken.
    async fn receive(self: &Arc<Self>, lane: &Lane, due_keys: &DueKeys) {
        let mut due_keys = due_keys.receiver.lock().await;
        while let Some(key) = due_keys.recv().await {
            self.spawn_attempt(lane, key, Arc::default()).await;
        }
    }

    async fn poll(self: &Arc<Self>, lane: &Lane) {
        let workflow = lane.workflow;
        let task = BackgroundTask::new("worker");
        let consequence = format!("the worker cannot list the due journals of `{workflow}`");
        let mut schedule = ScanSchedule::new(MAX_FULL_SCAN_PAUSE);
        loop {
            for scan in schedule.next_round() {
                let began = clock::now();
                let Some(took) = task.attempt(&consequence, self.start_due(lane, scan)).await
                else {
                    schedule.failed(scan, began.elapsed());
                    break;
                };
                schedule.succeeded(scan, took);
            }
            sleep(self.engine.settings.workflows.worker_interval).await;
        }
    }

    /// Starts an attempt for each due journal of the `scan`. Journals that become due meanwhile
    /// wait for the next pass, so that a pass ends and the worker comes back to all that it has
    /// missed. The cursor moves past journals that stay due, such as unreadable ones.
    ///
    /// Returns the time of the slowest query.
    async fn start_due(self: &Arc<Self>, lane: &Lane, scan: Scan) -> store::Result<Duration> {
        let journals = journals_of(self.engine.store())?;
        // The first read of this pass tells the time on the clock of the store.
        let began_at = Arc::new(OnceLock::new());
        let mut after = ListPosition::START;
        let mut slowest = Duration::ZERO;
        loop {
            let asked = clock::now();
            let page = journals
                .list_due(lane.workflow, scan.ages(), after, PAGE_SIZE)
                .await?;
            slowest = slowest.max(asked.elapsed());
            for due in &page {
                if began_at.get().is_some_and(|began_at| due.time > *began_at) {
                    return Ok(slowest);
                }
                self.spawn_attempt(lane, due.key, Arc::clone(&began_at))
                    .await;
            }
            match page.last() {
                Some(last) if page.len() == PAGE_SIZE => after = *last,
                _ => return Ok(slowest),
            }
        }
    }

    /// Waits for a free slot first.
    async fn spawn_attempt(
        self: &Arc<Self>,
        lane: &Lane,
        key: StorageKey,
        began_at: Arc<OnceLock<UnixMillis>>,
    ) {
        let hold = self.registry.worker_hold.lock().clone();
        if let Some(hold) = hold {
            hold.cancelled().await;
        }
        let slot = Arc::clone(&lane.slots).acquire_owned().await;
        let workflow = lane.workflow;
        let worker = Arc::clone(self);
        drop(self.engine.uncounted_runs.spawn(async move {
            let consequence =
                format!("the worker cannot take over the due journal {key} of `{workflow}`");
            let attempt = worker.attempt(key, &began_at);
            worker.takeovers.attempt(&consequence, attempt).await;
            drop(slot);
        }));
    }

    /// Fails if the journal cannot be read or taken over. The attempt reports its own failures.
    async fn attempt(
        &self,
        key: StorageKey,
        began_at: &OnceLock<UnixMillis>,
    ) -> Result<(), BoxError> {
        let Some(Entry::Journal(stored)) = self.engine.store().get(&key).await? else {
            return Ok(());
        };
        began_at.get_or_init(|| stored.read_at);
        attempt_if_due(&self.engine, &self.registry, key, stored).await
    }

    /// A replica without a worker also reports this, so that an alert notices if none has one.
    async fn report_lag(&self, workflow: &'static str) {
        let task = BackgroundTask::new("gauges");
        let consequence =
            format!("the lag of `{workflow}` was not read, so its gauge keeps the old value");
        let mut interval = MIN_LAG_INTERVAL;
        loop {
            sleep(interval).await;
            let began = clock::now();
            if let Some(lag) = task.attempt(&consequence, self.lag(workflow)).await {
                metrics::worker_lag(workflow, lag);
            }
            interval =
                (began.elapsed() * LAG_INTERVAL_FACTOR).clamp(MIN_LAG_INTERVAL, MAX_LAG_INTERVAL);
        }
    }

    async fn lag(&self, workflow: &str) -> store::Result<Duration> {
        let journals = journals_of(self.engine.store())?;
        let oldest = journals
            .list_due(workflow, AgeRange::ALL, ListPosition::START, 1)
            .await?;
        let lag = oldest
            .first()
            .map_or(0, |due| clock::pausable_unix_millis() - due.time);
        Ok(clock::from_millis(lag))
    }
}

/// Runs one attempt if the `stored` journal is still due.
pub(crate) async fn attempt_if_due(
    engine: &Arc<Engine>,
    registry: &Arc<Registry>,
    key: StorageKey,
    stored: Box<JournalEntry>,
) -> Result<(), BoxError> {
    let journal = Journal::read(&stored)?;
    let is_due = journal.is_due() && !registry.shutdown.is_cancelled();
    let Some(stored_workflow) = journal.content.workflow.filter(|_| is_due) else {
        return Ok(());
    };
    let workflow = registry.check(&stored_workflow)?.name;
    let mut policy = Attempt::policy(&engine.settings, workflow);
    // A step may need the longer `lease` of the handler.
    policy.lease = policy
        .lease
        .max(clock::from_millis(stored_workflow.lease_ms));
    continue_journal(engine, registry, key, Entry::Journal(stored), policy).await?;
    Ok(())
}

/// Takes over the journal that was `stored` under `key`, and runs one attempt. Returns the failure
/// of this attempt, if it has begun and failed. An error means that the store has failed before.
pub(crate) async fn continue_journal(
    engine: &Arc<Engine>,
    registry: &Arc<Registry>,
    key: StorageKey,
    stored: Entry,
    policy: Policy,
) -> store::Result<Option<AttemptFailure>> {
    let fingerprint = *stored.fingerprint();
    let attempt = Attempt::for_worker(registry, stored);
    let request = Request::new(
        Arc::clone(engine),
        key,
        Scope::new(),
        fingerprint,
        policy,
        Arc::clone(&attempt) as _,
    );
    let Some(lease) = try_admit(&request).await? else {
        return Ok(None);
    };
    let Some(draft) = attempt.continued_journal() else {
        return Ok(None);
    };
    let (workflow, reference) = (policy.handler, attempt.reference());
    let stored = draft.journal.content.workflow.as_ref();
    // A failed attempt has logged its own line, but a lost one could not.
    if stored.is_some_and(|stored| stored.lost_attempts > 0) {
        tracing::info!(%key, workflow, reference, "the worker continues a workflow after a lost attempt");
    } else {
        tracing::debug!(%key, workflow, reference, "the worker continues a workflow");
    }
    let span = OutcomeSpan::workflow(&key, workflow);
    let _attached = request.attach_span(span.handle());
    let run = attempt
        .run(&request, lease, draft)
        .instrument(span.handle());
    let result = run.await.map_err(|unfinished| unfinished.failure);
    match &result {
        Ok(_) => span.record("finished"),
        Err(failure) if failure.is_waiting() => span.record("waiting"),
        Err(failure) => span.record_failure(tracing::field::debug(failure.kind)),
    }
    Ok(result.err())
}
