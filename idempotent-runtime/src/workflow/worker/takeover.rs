//! Takes over a journal without a request, and runs one attempt.

use std::sync::Arc;

use axum::BoxError;
use tracing::Instrument as _;

use crate::{
    clock,
    engine::{Engine, Lease, Policy, Request, try_admit},
    journal::Journal,
    key::{Scope, StorageKey},
    store::{self, Entry, JournalEntry},
    telemetry::spans::OutcomeSpan,
    workflow::{Attempt, AttemptFailure, JournalDraft, Registry},
};

/// An attempt that owns its journal, but has not run yet.
pub(crate) struct Takeover {
    attempt: Arc<Attempt>,
    request: Arc<Request>,
    lease: Lease,
    draft: JournalDraft,
}

impl Takeover {
    /// Like [`new`](Self::new), but only if the `stored` journal is still due. Also fails if this
    /// replica cannot continue its workflow.
    pub(crate) async fn if_due(
        engine: &Arc<Engine>,
        registry: &Arc<Registry>,
        key: StorageKey,
        stored: Box<JournalEntry>,
    ) -> Result<Option<Self>, BoxError> {
        let journal = Journal::read(&stored)?;
        let is_due = journal.is_due() && !registry.shutdown.is_cancelled();
        let Some(stored_workflow) = journal.content.workflow.filter(|_| is_due) else {
            return Ok(None);
        };
        let workflow = registry.check(&stored_workflow)?.name;
        let mut policy = Attempt::policy(&engine.settings, workflow);
        // A step may need the longer `lease` of the handler.
        policy.lease = policy
            .lease
            .max(clock::from_millis(stored_workflow.lease_ms));
        Ok(Self::new(engine, registry, key, Entry::Journal(stored), policy).await?)
    }

    /// Takes over the journal that was `stored` under `key`. Returns `None` if no attempt may begin,
    /// for example because another one came first.
    pub(crate) async fn new(
        engine: &Arc<Engine>,
        registry: &Arc<Registry>,
        key: StorageKey,
        stored: Entry,
        policy: Policy,
    ) -> store::Result<Option<Self>> {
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
        Ok(attempt.continued_journal().map(|draft| Self {
            attempt,
            request,
            lease,
            draft,
        }))
    }

    /// The number of attempts that have failed since the last stored result.
    pub(super) fn earlier_failures(&self) -> u32 {
        self.attempt.failures()
    }

    /// Returns the failure of the attempt, or `None` if the workflow has finished.
    pub(crate) async fn run(self) -> Option<AttemptFailure> {
        let Self {
            attempt,
            request,
            lease,
            draft,
        } = self;
        let (key, workflow) = (request.key, request.policy.handler);
        let reference = attempt.reference();
        let stored = draft.journal.content.workflow.as_ref();
        // A failed attempt has logged its own line, but a lost one could not.
        if stored.is_some_and(|stored| stored.lost_attempts > 0) {
            tracing::info!(
                %key,
                workflow,
                reference,
                "the worker continues a workflow after a lost attempt"
            );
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
        result.err()
    }
}
