//! Limits the attempts of one workflow, so that a provider that hangs delays only the workflows that
//! call it.

use std::sync::{Arc, OnceLock};

use axum::BoxError;
use tokio::sync::Semaphore;

use super::{
    takeover::Takeover,
    turns::{Turn, Turns},
};
use crate::{
    clock::UnixMillis,
    engine::Engine,
    key::StorageKey,
    store::{self, AgeRange, Entry, ListPosition, journals_of},
    telemetry::background::BackgroundTask,
    workflow::Registry,
};

/// No attempt begins while the worker waits for the next page, so a large page is faster.
const PAGE_SIZE: usize = 1000;
/// With a rate, a page lasts long enough anyway, and all its journals may be read at once.
pub(super) const RATED_PAGE_SIZE: usize = 100;
/// The backoff after this many failures in a row is still shorter than the default `worker_interval`.
const MAX_QUICK_FAILURES: u32 = 3;

/// When a pass began, on the clock of the store. Its first read tells that time.
pub(super) type PassStart = Arc<OnceLock<UnixMillis>>;

/// How the worker has learned of a due journal.
#[derive(Clone)]
pub(super) enum Source {
    /// A pass of a workflow without a rate has listed it.
    Listed(PassStart),
    /// This process has started the workflow, or it is next in line for a turn.
    Queued,
    /// The journal was woken, or is [urgent](crate::journal::Journal::is_urgent) for another reason.
    Urgent,
}

/// A part of the list of due journals.
pub(super) struct DuePage {
    pub(super) positions: Vec<ListPosition>,
    /// `None` at the end of the list.
    pub(super) next: Option<ListPosition>,
}

pub(super) struct Lane {
    pub(super) engine: Arc<Engine>,
    pub(super) workflow: &'static str,
    registry: Arc<Registry>,
    /// One permit for each running attempt. The semaphore is fair, so each `Source` gets its share.
    slots: Arc<Semaphore>,
    /// `None` if the workflow has no rate.
    turns: Option<Turns>,
    /// Separate from the listing task, so that damaged journals do not use up its log limit.
    takeovers: BackgroundTask,
}

impl Lane {
    pub(super) fn new(
        engine: &Arc<Engine>,
        registry: &Arc<Registry>,
        workflow: &'static str,
    ) -> Arc<Self> {
        let slots = Semaphore::new(engine.settings.workflows.worker_concurrency);
        Arc::new(Self {
            engine: Arc::clone(engine),
            workflow,
            registry: Arc::clone(registry),
            slots: Arc::new(slots),
            turns: registry.rate_of(workflow).map(Turns::new),
            takeovers: BackgroundTask::new("worker"),
        })
    }

    /// Returns the next page of the due journals.
    pub(super) async fn list_due(
        &self,
        ages: AgeRange,
        after: ListPosition,
    ) -> store::Result<DuePage> {
        let journals = journals_of(self.engine.store())?;
        let size = match self.turns {
            Some(_) => RATED_PAGE_SIZE,
            None => PAGE_SIZE,
        };
        let positions = journals.list_due(self.workflow, ages, after, size);
        let positions = positions.await?;
        let next = positions.last().copied();
        let next = next.filter(|_| positions.len() == size);
        Ok(DuePage { positions, next })
    }

    /// Waits for a turn and a free slot first.
    pub(super) async fn spawn_attempt(self: &Arc<Self>, key: StorageKey, source: Source) {
        #[cfg(feature = "testing")]
        self.registry.wait_for_end_of_hold().await;
        let turn = match (&self.turns, &source) {
            (None, _) => None,
            (Some(turns), Source::Urgent) => turns.next_urgent().await,
            (Some(turns), _) => turns.next().await,
        };
        let slot = Arc::clone(&self.slots).acquire_owned().await;
        let lane = Arc::clone(self);
        drop(self.engine.uncounted_runs.spawn(async move {
            let workflow = lane.workflow;
            let consequence =
                format!("the worker cannot take over the due journal {key} of `{workflow}`");
            let attempt = lane.attempt(key, &source, turn);
            lane.takeovers.attempt(&consequence, attempt).await;
            drop(slot);
        }));
    }

    /// Fails if the journal cannot be read or taken over. The attempt reports its own failures.
    async fn attempt(
        &self,
        key: StorageKey,
        source: &Source,
        turn: Option<Turn>,
    ) -> Result<(), BoxError> {
        let Some(Entry::Journal(stored)) = self.engine.store().get_for_worker(&key).await? else {
            return Ok(());
        };
        if let Source::Listed(pass_start) = source {
            pass_start.get_or_init(|| stored.read_at);
        }
        let Some(takeover) = Takeover::if_due(&self.engine, &self.registry, key, stored).await?
        else {
            return Ok(());
        };
        if let Some(turn) = turn {
            turn.spend();
        }
        let earlier_failures = takeover.earlier_failures();
        let expects_more_work = match takeover.run().await {
            // The journal may be part of a backlog.
            None => matches!(source, Source::Listed(_)),
            // A service may always have waits, or a journal that keeps failing.
            Some(failure) => !failure.is_waiting() && earlier_failures < MAX_QUICK_FAILURES,
        };
        if expects_more_work {
            self.registry.expect_more_work(self.workflow);
        }
        Ok(())
    }
}
