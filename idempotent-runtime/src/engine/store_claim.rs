//! Holds a key by a claim in the store of the runtime.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;

use super::{
    Request,
    key_holder::{ClaimResult, KeyHolder},
};
use crate::{
    record::Record,
    store::{
        self,
        claim_rules::{self, CompleteOutcome, RenewOutcome},
    },
};

/// The holder for a handler without a transaction or a workflow, and for `once` and
/// `handle_rpc`.
pub(crate) struct StoreClaim;

#[async_trait]
impl KeyHolder for StoreClaim {
    async fn claim(&self, request: &Request) -> store::Result<ClaimResult> {
        let outcome = claim_rules::claim(request.store(), &request.key, request.claim()).await?;
        Ok(ClaimResult::new(request, outcome))
    }

    async fn renew(&self, request: &Request) -> store::Result<RenewOutcome> {
        claim_rules::renew(request.store(), &request.key, request.claim()).await
    }

    async fn complete(
        &self,
        request: &Request,
        record: &Arc<Record>,
        lifetime: Duration,
    ) -> store::Result<CompleteOutcome> {
        let Request { key, token, .. } = request;
        claim_rules::complete(request.store(), key, *token, Arc::clone(record), lifetime).await
    }

    async fn release(&self, request: &Request) -> store::Result<Option<Arc<Record>>> {
        claim_rules::release(request.store(), &request.key, request.token).await
    }
}
