//! The claim of one request, from the first attempt to claim the key until the claim is released or
//! replaced by a record.

use std::{sync::Arc, time::Duration};

use axum::http::{HeaderName, HeaderValue, StatusCode};
use bytes::Bytes;
use futures_util::FutureExt;
use tokio::time::timeout;

use super::{
    Rejection, Request,
    backend::Backend,
    events,
    lease_renewal::{LeaseRenewal, RunningClaim},
    retry_queue::{LastWrite, PendingWrite},
    run_limit::RunPermit,
    single_flight::Leader,
};
use crate::{
    clock::{self, Instant},
    error::{StoreError, StoreErrorKind},
    record::{Record, RecordedOutcome},
    store::claim_rules::ClaimOutcome,
};

/// The last write of a request stores its record or releases its claim. The client waits at most
/// this long for the store. Then the client gets its response, and the retry queue sends the write
/// again.
const LAST_WRITE_TIMEOUT: Duration = Duration::from_millis(500);

/// The claim of one request, with its lease. This value is created before the claim is sent to the
/// store.
///
/// Call [`complete`](Self::complete) after a success, and [`release`](Self::release) after a
/// failure. If the handler panics, or the client disconnects before the handler begins, neither is
/// called. Then dropping the lease releases the claim. If the store does not answer, the retry
/// queue sends the record or the release again.
pub(crate) struct Lease {
    request: Arc<Request>,
    /// The write that the store still needs at the end of this request: its record, or the removal
    /// of its claim. `None` if the store has no claim of this request.
    last_write: Option<LastWrite>,
    /// When the claim was sent. `None` if the request has no claim, or if its claim needs no
    /// renewal, because the store is in this process or the claim is in a transaction.
    claimed_at: Option<Instant>,
    /// What [`Request::unanswered_claims`] returned when this request began. If it returns
    /// something else now, a claim of this request may still reach the store. `None` is written
    /// here while such a claim is in flight.
    unanswered_claims: Option<u64>,
    leader: Option<Leader>,
    renewal: Option<LeaseRenewal>,
    /// While this value exists, [`Engine::drain`](super::Engine::drain) waits for this request.
    run: Option<RunPermit>,
    /// True from the start of the handler until its outcome is known. A drop in between means a
    /// panic or a shutdown.
    is_handler_running: bool,
}

impl Lease {
    pub(super) fn new(request: Arc<Request>) -> Self {
        Self {
            unanswered_claims: request.unanswered_claims(),
            request,
            last_write: None,
            claimed_at: None,
            leader: None,
            renewal: None,
            run: None,
            is_handler_running: false,
        }
    }

    pub(super) async fn claim(&mut self) -> Result<ClaimOutcome, StoreError> {
        for _ in 0..2 {
            let outcome = self.send_claim().await;
            let lease = self.request.policy.lease;
            if self.claimed_at.is_none_or(|sent| sent.elapsed() < lease) {
                return outcome;
            }
            // The store answered after the lease had expired, so another request may have run
            // meanwhile. So the key is claimed again.
            self.claimed_at = None;
        }
        Err(StoreError::busy(
            "the store needs longer than `lease` for a claim: raise `lease`",
        ))
    }

    async fn send_claim(&mut self) -> Result<ClaimOutcome, StoreError> {
        let request = &*self.request;
        let sent = request.backend.is_leased().then(clock::now);
        // This future may be dropped before the answer arrives, or the answer may be lost. Then the
        // store may have the claim. So if this request ends now, it must send a release.
        let earlier_write = self.last_write.replace(LastWrite::Release);
        // `None` means that a claim may still reach the store. If this future is dropped now, the
        // field keeps this value.
        let unanswered_claims = self.unanswered_claims.take();
        let outcome = request.claim_key().await;
        self.unanswered_claims = unanswered_claims;
        match &outcome {
            Err(error) if error.was_never_sent() => self.last_write = earlier_write,
            Ok(ClaimOutcome::Claimed) => self.claimed_at = sent,
            // Another request has the key, so there is nothing to release.
            Ok(_) if !request.may_have_late_claim(unanswered_claims) => self.last_write = None,
            _ => {}
        }
        outcome
    }

    pub(super) fn start(&mut self, leader: Option<Leader>, run: RunPermit) {
        if self.request.backend.is_leased() {
            self.renewal = Some(LeaseRenewal::start(&self.request, self.claimed_at));
        }
        if let Some(leader) = &leader {
            leader.report_run(Some(self.request.fingerprint));
        }
        self.request.policy.metrics.run_begins();
        self.leader = leader;
        self.run = Some(run);
        self.is_handler_running = true;
    }

    /// True if the key was claimed before the handler began.
    pub(crate) fn is_guarded(&self) -> bool {
        match self.request.backend {
            Backend::Leased(_) => self.claimed_at.is_some(),
            Backend::InProcess(_) | Backend::Transaction(_) => true,
        }
    }

    /// Tells the handler whether its claim is lost. `None` if the claim needs no renewal, because
    /// the store is in this process or the claim is in a transaction.
    pub(crate) fn running_claim(&self) -> Option<Arc<RunningClaim>> {
        self.renewal.as_ref().map(|renewal| Arc::clone(&renewal.0))
    }

    /// Call this as soon as the handler has succeeded. After this call, dropping the lease stores a
    /// record. If the body of the response is not known yet, the record has no body, and a retry
    /// gets a 409 instead of a second run. In a transaction, the drop rolls everything back, also
    /// the claim.
    pub(crate) fn record_success(
        &mut self,
        status: StatusCode,
        headers: Box<[(HeaderName, HeaderValue)]>,
    ) {
        self.is_handler_running = false;
        let record = Record::new(self.request.fingerprint, status, headers, None).ending_now();
        self.last_write = Some(LastWrite::Complete(Arc::new(record)));
    }

    /// Call this instead of [`record_success`](Self::record_success) if the outcome of the handler
    /// is unknown. Dropping the lease then stores this, even if the transaction of the request was
    /// not committed.
    pub(crate) fn record_unknown(&mut self) {
        if self.request.store().journals().is_none() {
            events::outcome_unlisted(&self.request);
        }
        self.last_write = Some(LastWrite::Withhold(self.unknown_outcome()));
    }

    /// Like [`record_unknown`](Self::record_unknown), after a timeout that may have cancelled the
    /// handler. A slow upstream service can cause any number of timeouts, so the store gets a
    /// record that expires, and not a journal. `on_lost_run = "unknown"` keeps its journal.
    pub(crate) fn record_timeout(&mut self) {
        if self.request.is_unknown_if_lost() {
            return self.record_unknown();
        }
        self.last_write = Some(LastWrite::Complete(self.unknown_outcome()));
    }

    fn unknown_outcome(&mut self) -> Arc<Record> {
        self.is_handler_running = false;
        events::outcome_unknown(&self.request);
        self.request.policy.metrics.outcome_unknown();
        Arc::new(Record::unknown(self.request.fingerprint).ending_now())
    }

    /// Stores the response after a [success](Self::record_success).
    ///
    /// Returns a record only if this request had lost its claim, and a duplicate ran and succeeded
    /// first. Both clients then get the response of the duplicate.
    ///
    /// # Errors
    ///
    /// A transaction was not committed, or the answer to its commit was lost. Or the store has not
    /// confirmed that the record has closed the journal of a workflow, so the response is not
    /// final yet. Without a transaction, the record is sent again until the store accepts it.
    pub(crate) async fn complete(
        &mut self,
        body: Option<Bytes>,
    ) -> Result<Option<Arc<Record>>, Rejection> {
        // A renewal may still be in flight. It does no harm, because a renewal never replaces a
        // record.
        self.renewal = None;
        let Some(LastWrite::Complete(record) | LastWrite::Withhold(record)) = &mut self.last_write
        else {
            return Ok(None);
        };
        if let RecordedOutcome::Response(response) = &mut Arc::make_mut(record).outcome {
            response.body = body;
        }
        let own = Arc::clone(record);
        let is_workflow = self.request.workflow.is_some();
        match self.send_last_write().await {
            Ok(Some(stored)) if Arc::ptr_eq(&own, &stored) => Ok(None),
            Ok(Some(stored)) if self.is_answer(&stored) => Ok(Some(stored)),
            Ok(_) if is_workflow => Err(Rejection::InFlight),
            Ok(_) => Ok(None),
            Err(_) if own.response().is_none() => Ok(None),
            // While the journal is open, an operator may still close it and refund the payment.
            Err(_) if is_workflow => Err(Rejection::StoreUnavailable),
            Err(_) if !self.request.is_transactional() => Ok(None),
            Err(error) => {
                let rejection = match error.kind() {
                    // The answer to the commit was lost, so the transaction may have been
                    // committed. After a 503 the client retries, and gets the record if there is
                    // one. After a conflict, the retry runs the handler.
                    StoreErrorKind::Unavailable | StoreErrorKind::Busy => {
                        Rejection::StoreUnavailable
                    }
                    _ => Rejection::TransactionFailed,
                };
                events::transaction_failed(
                    Some(self.request.key),
                    self.request.policy.handler,
                    &error,
                    rejection,
                );
                Err(rejection)
            }
        }
    }

    /// Frees the key after a failure, so that a retry can run.
    ///
    /// Returns a record only if this request had lost its claim, and a duplicate ran and succeeded.
    /// This client then gets the response of the duplicate.
    pub(crate) async fn release(&mut self) -> Option<Arc<Record>> {
        self.is_handler_running = false;
        let mut is_stopped = true;
        if let Some(renewal) = &self.renewal {
            is_stopped = timeout(LAST_WRITE_TIMEOUT, renewal.stop()).await.is_ok();
        }
        let was_renewed = self.renewal.as_ref().is_some_and(LeaseRenewal::was_sent);
        if was_renewed {
            // The handler may have begun without a claim, because the store was down. Then a
            // renewal has claimed the key later, and this claim must be released now.
            self.last_write = Some(LastWrite::Release);
        }
        // If a renewal is still in flight, a background task waits for it, and then releases the
        // claim.
        let mut released = None;
        if is_stopped {
            self.renewal = None;
            released = self.send_last_write().await.ok();
        }
        // The store has not answered, so a renewal may still reach it after the release, and write
        // the claim again. `None` means this.
        if released.is_none() && was_renewed {
            self.unanswered_claims = None;
        }
        released.flatten().filter(|record| self.is_answer(record))
    }

    /// True if the record of another request can be replayed to the client of this one.
    fn is_answer(&self, record: &Record) -> bool {
        record.body().is_some() && self.request.compare(&record.fingerprint).is_ok()
    }

    /// Returns the record that the store has after the write, if there is one.
    async fn send_last_write(&mut self) -> Result<Option<Arc<Record>>, StoreError> {
        let Some(last_write) = &self.last_write else {
            return Ok(None);
        };
        let request = &*self.request;
        let sent = last_write.send(request, Duration::ZERO);
        let stored = if request.backend.is_leased() {
            let no_answer = |_| Err(StoreError::unavailable("no answer yet"));
            let stored = if last_write.needs_confirmation(request) {
                sent.await
            } else {
                timeout(LAST_WRITE_TIMEOUT, sent)
                    .await
                    .unwrap_or_else(no_answer)
            };
            stored.inspect_err(|error| last_write.report_failure(request, error))?
        } else {
            sent.await?
        };
        let Some(record) = stored else {
            // This request no longer holds the key. But if a late claim of this request may still
            // reach the store, the retry queue sends another release.
            self.last_write = request
                .may_have_late_claim(self.unanswered_claims)
                .then_some(LastWrite::Release);
            return Ok(None);
        };

        self.last_write = None;
        if let Some(leader) = &self.leader {
            leader.publish(Arc::clone(&record));
        }
        Ok(Some(record))
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if self.is_handler_running && self.request.is_unknown_if_lost() {
            self.record_unknown();
        }
        let request = &self.request;
        if self.run.is_some() {
            request.policy.metrics.run_ends();
        }
        let last_write = match self.last_write.take() {
            // Even if the transaction was not committed, the handler may have had an effect on
            // another service.
            Some(LastWrite::Withhold(record)) => LastWrite::Withhold(record),
            // The transaction was not committed, so the handler has changed nothing.
            Some(_) if request.is_transactional() => LastWrite::Release,
            Some(last_write) => last_write,
            None if self.renewal.as_ref().is_some_and(LeaseRenewal::was_sent) => LastWrite::Release,
            None => return,
        };
        if let Backend::InProcess(_) = request.backend {
            // A store in this process answers at once and needs no task. So this works even while
            // the Tokio runtime shuts down.
            drop(last_write.send(request, Duration::ZERO).now_or_never());
            return;
        }
        request.engine.retry_queue.push(PendingWrite {
            request: Arc::clone(request),
            last_write,
            leader: self.leader.take(),
            renewal: self.renewal.take(),
            unanswered_claims: self.unanswered_claims,
        });
    }
}
