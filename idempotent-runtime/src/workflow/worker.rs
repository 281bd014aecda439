//! Continues the journals that are due, without their clients.
//!
//! The worker is one more retry. It takes over a journal by the same compare-and-set as a request,
//! so every replica runs it all the time.

use std::{sync::Arc, time::Duration};

use futures_util::future::{join, join_all};
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinHandle,
    time::sleep,
};
use tracing::Instrument as _;

use super::{
    attempt::{Attempt, Origin},
    error::Failure,
    gauges::update_gauges,
    journal::Journal,
    registry::Registry,
};
use crate::{
    background::BackgroundTask,
    clock,
    engine::{Engine, Policy, Request, try_admit},
    fingerprint::Fingerprint,
    metrics,
    spans::OutcomeSpan,
    storage_key::{Scope, StorageKey},
    store::{self, Entry, ListPosition, journals_of},
};

const PAGE_SIZE: usize = 100;
const LAG_INTERVAL: Duration = Duration::from_secs(30);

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
                slots: Arc::new(Semaphore::new(engine.settings.workflows.worker_concurrency)),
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
    /// One permit for each running attempt. The semaphore is fair, so workflows take turns.
    slots: Arc<Semaphore>,
    /// Separate from the listing task, so that damaged journals do not use up its log limit.
    takeovers: BackgroundTask,
}

impl Worker {
    async fn run(self: Arc<Self>) {
        let workflows = self.registry.workflows.iter().map(|workflow| {
            metrics::begin_workflow(workflow.name);
            join(self.work_on(workflow.name), self.report_lag(workflow.name))
        });
        self.registry
            .shutdown
            .run_until_cancelled(join_all(workflows))
            .await;
    }

    async fn work_on(self: &Arc<Self>, workflow: &'static str) {
        let settings = &self.engine.settings;
        if !settings.workflows.has_worker() {
            return;
        }
        let task = BackgroundTask::new("worker");
        let consequence = format!("the worker cannot list the due journals of `{workflow}`");
        loop {
            task.attempt(&consequence, self.start_due(workflow)).await;
            sleep(settings.workflows.worker_interval).await;
        }
    }

    /// Starts an attempt for each due journal. The cursor moves past journals that stay due, such
    /// as unreadable ones, so they hold up no other.
    async fn start_due(self: &Arc<Self>, workflow: &'static str) -> store::Result<()> {
        let journals = journals_of(self.engine.store())?;
        let mut after = ListPosition::START;
        loop {
            let page = journals.list_due(workflow, after, PAGE_SIZE).await?;
            for due in &page {
                let slot = Arc::clone(&self.slots).acquire_owned().await.ok();
                let (worker, key) = (Arc::clone(self), due.key);
                drop(self.engine.uncounted_runs.spawn(async move {
                    let consequence = format!(
                        "the worker cannot take over the due journal {key} of `{workflow}`"
                    );
                    let attempt = worker.attempt(workflow, key, slot);
                    worker.takeovers.attempt(&consequence, attempt).await;
                }));
            }
            match page.last() {
                Some(last) if page.len() == PAGE_SIZE => after = *last,
                _ => return Ok(()),
            }
        }
    }

    /// Fails if the journal cannot be read or taken over. The attempt reports its own failures.
    async fn attempt(
        &self,
        workflow: &'static str,
        key: StorageKey,
        mut slots: Option<OwnedSemaphorePermit>,
    ) -> store::Result<()> {
        let mut journal = self.read_due(&key).await?;
        if journal.as_ref().is_some_and(Journal::keeps_crashing) {
            // It runs alone, so that its next crash is not counted against other journals.
            drop(slots);
            let all = self
                .engine
                .settings
                .workflows
                .worker_concurrency
                .try_into()
                .unwrap_or(u32::MAX);
            slots = Arc::clone(&self.slots).acquire_many_owned(all).await.ok();
            journal = self.read_due(&key).await?;
        }
        if let Some(journal) = journal.filter(|_| !self.registry.shutdown.is_cancelled()) {
            let mut policy = Attempt::policy(&self.engine.settings, workflow);
            // A step may need the longer `lease` of the handler.
            let lease_ms = journal
                .content
                .workflow
                .as_ref()
                .map_or(0, |stored| stored.lease_ms);
            policy.lease = policy.lease.max(clock::from_millis(lease_ms));
            continue_journal(
                &self.engine,
                &self.registry,
                key,
                journal.fingerprint,
                policy,
            )
            .await?;
        }
        drop(slots);
        Ok(())
    }

    /// Returns `None` if the journal is no longer due, because the list may be old.
    async fn read_due(&self, key: &StorageKey) -> store::Result<Option<Journal>> {
        let Some(Entry::Journal(stored)) = self.engine.store().get(key).await? else {
            return Ok(None);
        };
        let journal = Journal::read(&stored)?;
        let is_due = journal.due_at().is_some_and(|due| due <= journal.read_at);
        Ok(is_due.then_some(journal))
    }

    /// A replica without a worker also reports this, so that an alert notices if none has one.
    async fn report_lag(&self, workflow: &'static str) {
        let task = BackgroundTask::new("gauges");
        let consequence =
            format!("the lag of `{workflow}` was not read, so its gauge keeps the old value");
        loop {
            sleep(LAG_INTERVAL).await;
            if let Some(lag) = task.attempt(&consequence, self.lag(workflow)).await {
                metrics::worker_lag(workflow, lag);
            }
        }
    }

    async fn lag(&self, workflow: &str) -> store::Result<Duration> {
        let journals = journals_of(self.engine.store())?;
        let oldest = journals.list_due(workflow, ListPosition::START, 1).await?;
        let lag = oldest
            .first()
            .map_or(0, |due| clock::pausable_unix_millis() - due.time);
        Ok(clock::from_millis(lag))
    }
}

/// Takes over the journal under `key`, and runs one attempt. Returns the failure of this attempt,
/// if it has begun and failed. An error means that the store has failed before the attempt.
pub(crate) async fn continue_journal(
    engine: &Arc<Engine>,
    registry: &Arc<Registry>,
    key: StorageKey,
    fingerprint: Fingerprint,
    policy: Policy,
) -> store::Result<Option<Failure>> {
    let attempt = Attempt::new(registry, Origin::Worker);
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
    let (workflow, reference) = (policy.handler, attempt.reference());
    tracing::info!(%key, workflow, reference, "the worker continues a workflow");
    let span = OutcomeSpan::workflow(&key, workflow);
    let _attached = request.attach_span(span.handle());
    let result = attempt.run(&request, lease).instrument(span.handle()).await;
    match &result {
        Ok(_) => span.record("finished"),
        Err(failure) => span.record_failure(tracing::field::debug(failure.kind)),
    }
    Ok(result.err())
}
