//! Logs and counts what happens to requests. The log shows the handler and the storage key, which
//! is a digest. It never shows what a client has sent.

use std::error::Error;

use super::{Rejection, Request};
use crate::{
    error::StoreError,
    fingerprint::Fingerprint,
    storage_key::StorageKey,
    store::{claim_rules::CompleteOutcome, journal::Journal},
};

macro_rules! log {
    ($level:ident, $request:expr, $($event:tt)+) => {
        tracing::$level!(key = %$request.key, handler = $request.policy.handler, $($event)+)
    };
}

/// The store did not execute a command. `consequence` says what happens now.
pub(super) fn store_failed(
    request: &Request,
    operation: &'static str,
    error: &StoreError,
    consequence: &str,
) {
    request.policy.metrics.degraded(operation);
    let error = error as &(dyn Error + 'static);
    log!(
        warn,
        request,
        operation,
        error,
        "a command to the store has failed: {consequence}"
    );
}

/// Reports an error if two requests with the same key may both have taken effect.
pub(super) fn completed(request: &Request, outcome: &CompleteOutcome) {
    let message = match outcome {
        CompleteOutcome::Stored => return,
        // A retry has taken over the journal, so no step has run twice.
        CompleteOutcome::Completed(_) | CompleteOutcome::Journal(_)
            if request.workflow.is_some() =>
        {
            return;
        }
        CompleteOutcome::ReplacedOther => {
            "two requests with the same idempotency key were running at the same time: look for a \
             duplicate write"
        }
        CompleteOutcome::Completed(_) | CompleteOutcome::Journal(_) => {
            "two requests with the same idempotency key have run, and both may have taken effect: \
             look for a duplicate write"
        }
    };
    request.policy.metrics.double_effect();
    log!(error, request, "{message}");
}

pub(super) fn claim_lost(request: &Request, reason: &str) {
    request.policy.metrics.lease_lost();
    log!(
        error,
        request,
        "a running handler has lost its claim, so a retry can run at the same time: {reason}. Look \
         for a duplicate write, and raise `lease` if this happens again"
    );
}

pub(super) fn claim_restored(request: &Request) {
    log!(
        warn,
        request,
        "the claim of a running handler was missing in the idempotency store and was written \
         again: check the store for data loss or an outage"
    );
}

pub(super) fn retry_queue_full(request: &Request) {
    log!(
        warn,
        request,
        "a request gets a 503, because too many results of other requests wait for the idempotency \
         store: check why the store does not accept them"
    );
}

pub(super) fn record_expired(request: &Request) {
    log!(
        error,
        request,
        "the record of a request could not be stored before its expiry, so a retry runs the \
         handler again: check for duplicate writes"
    );
}

pub(super) fn incomparable(request: &Request, stored: &Fingerprint) {
    log!(
        error,
        request,
        scheme = stored.scheme(),
        "a request gets a 503, because another version of this library has stored its entry and \
         the fingerprint cannot be compared: run that version, or wait until the entry expires"
    );
}

/// Reports a request that may have taken effect, and each of its retries.
pub(super) fn outcome_unknown(request: &Request) {
    log!(
        warn,
        request,
        "the outcome of a request is unknown, so its retries get a 409: find out what has \
         happened, and call `operator().decide`"
    );
}

pub(super) fn workflow_unavailable(request: &Request, journal: &Journal) {
    log!(
        warn,
        request,
        workflow = journal
            .content
            .workflow
            .as_ref()
            .map(|workflow| &*workflow.name),
        "a request gets a 503, because its key belongs to a workflow that this release does not \
         run: keep the option `workflow` and the registration until all its journals have ended"
    );
}

pub(super) fn too_many_journals(request: &Request) {
    log!(
        warn,
        request,
        "a request gets a 429, because its caller has too many unfinished requests: find out why \
         they do not end, or raise `max_open_journals_per_caller`"
    );
}

pub(super) fn outcome_unlisted(request: &Request) {
    log!(
        error,
        request,
        "an unknown outcome cannot be listed or decided, because the store has no journals, and \
         after a week a retry runs the handler again: use `PostgresStore`, `SqliteStore` or \
         `RedisStore`"
    );
}

/// Reports a transaction that was not committed, or that could not begin.
pub(crate) fn transaction_failed(
    key: Option<StorageKey>,
    handler: &'static str,
    error: &StoreError,
    rejection: Rejection,
) {
    let error = error as &(dyn Error + 'static);
    let message = match rejection {
        Rejection::StoreUnavailable => {
            "the transaction of a handler could not begin or may not have been committed, so the \
             request gets a 503"
        }
        _ => "the commit of a transaction has failed or got no answer, so the request gets a 500",
    };
    tracing::error!(key = key.map(display), handler, error, "{message}");
}
