//! Holds a key by a claim in the store of the runtime.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use axum::http::StatusCode;

use super::{
    Request, events,
    key_holder::{ClaimResult, KeyHolder},
};
use crate::{
    record::Record,
    settings::MAX_RETENTION,
    store::{
        self, Entry, EntryVersion, Swap,
        claim_rules::{self, CompleteOutcome, RenewOutcome},
    },
};

/// The holder for a handler without a transaction or a workflow, and for `once`.
pub(crate) struct StoreClaim;

#[async_trait]
impl KeyHolder for StoreClaim {
    async fn claim(&self, request: &Request) -> store::Result<ClaimResult> {
        let outcome = claim_rules::claim(request.store(), &request.key, request.claim()).await?;
        Ok(ClaimResult::new(request, outcome))
    }

    async fn renew(&self, request: &Request) -> store::Result<RenewOutcome> {
        match claim_rules::renew(request.store(), &request.key, request.claim()).await? {
            // The handler has written its record, and its transaction holds the key until it ends.
            RenewOutcome::Locked if request.is_record_delegated() => Ok(RenewOutcome::Renewed),
            outcome => Ok(outcome),
        }
    }

    async fn complete(
        &self,
        request: &Request,
        record: &Arc<Record>,
        lifetime: Duration,
    ) -> store::Result<CompleteOutcome> {
        if request.is_record_delegated() {
            return confirm_record(request, record, lifetime).await;
        }
        let Request { key, token, .. } = request;
        claim_rules::complete(request.store(), key, *token, Arc::clone(record), lifetime).await
    }

    async fn release(&self, request: &Request) -> store::Result<Option<Arc<Record>>> {
        claim_rules::release(request.store(), &request.key, request.token).await
    }
}

/// Finds out whether the handler has committed its record. `returned` says how the handler has ended.
/// A success is never stored, because the writes that it reports may have been rolled back.
///
/// If the claim is still there after a success, the handler has rolled back, or has committed without
/// its record. The two cases look alike, so the claim is replaced with an unknown outcome. The claim of
/// another request always stays, because that request can still commit.
async fn confirm_record(
    request: &Request,
    returned: &Arc<Record>,
    lifetime: Duration,
) -> store::Result<CompleteOutcome> {
    let Request { key, token, .. } = request;
    let is_success = returned
        .response()
        .is_some_and(|response| response.status < StatusCode::BAD_REQUEST);
    let (record, lifetime) = if is_success {
        let unknown = Record::unknown(request.fingerprint).ending_now();
        (Arc::new(unknown), MAX_RETENTION)
    } else {
        (Arc::clone(returned), lifetime)
    };
    let own_claim = EntryVersion::Claim { token: *token };
    let new = Entry::Record {
        token: *token,
        record,
    };
    let swap =
        store::journals_of(request.store())?.swap(key, own_claim, Some(new.clone()), lifetime);
    let stored = match swap.await? {
        Swap::Written { .. } => Some(new),
        Swap::Rejected { stored } => stored,
    };
    let Some(Entry::Record {
        token: owner,
        record,
    }) = stored
    else {
        return Ok(CompleteOutcome::Rejected);
    };
    if owner == *token {
        match record.response() {
            stored if stored == returned.response() => return Ok(CompleteOutcome::Stored),
            Some(_) if is_success => events::response_differs_from_record(request),
            // The handler has failed after its commit.
            Some(_) => {}
            None => events::record_not_committed(request),
        }
    }
    Ok(CompleteOutcome::Completed(record))
}
