//! Remembers which request has run steps with an idempotency key, so that another request with this
//! key cannot get their results.

use std::sync::Arc;

use axum::http::StatusCode;
use sha2::{Digest, Sha256};

use super::Options;
use crate::{
    engine::{Refusal, Request},
    record::{Record, Token},
    runtime::Runtime,
    settings::MAX_RETENTION,
    storage_key::StorageKey,
    store::{Entry, Put, Store},
};

/// An entry in the store that says which request has begun steps with an idempotency key, so that a
/// request with another body cannot get their results. The claim is not enough for this, because it
/// is removed if the handler fails.
///
/// This value is the token of the entry. The storage keys of the results are made from it, so that
/// all results expire together with the entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct Binding(Token);

/// Marks the record that says which request has begun steps with a key. No handler returns this
/// status, so this record cannot be taken for a response.
pub(super) const BINDING_STATUS: StatusCode = StatusCode::CONTINUE;

impl Binding {
    /// Returns the storage key of the entry that says which request has begun steps. The key
    /// `request` itself is for the claim and the record of the request.
    pub(super) fn storage_key(request: &StorageKey) -> StorageKey {
        let digest = Sha256::new().chain_update(b"idempotent steps 1\n");
        StorageKey::from_bytes(digest.chain_update(request.as_bytes()).finalize().into())
    }

    pub(super) fn of(entry: &Entry) -> Self {
        Self(entry.token())
    }

    /// Finds out whether an earlier request with this key has begun steps. Fails if that request
    /// had another fingerprint.
    pub(super) async fn find(
        runtime: &Runtime,
        request: &Request,
        options: &Options,
    ) -> Result<Option<Self>, Refusal> {
        if !options.has_steps || !request.can_have_steps() {
            return Ok(None);
        }
        match runtime
            .engine
            .store()
            .get(&Self::storage_key(&request.key))
            .await
        {
            Ok(Some(entry)) => Self::read(&entry, request).map(Some),
            // No request has begun steps with this key, or the store has failed. The handler runs
            // in both cases. If it begins a step, the store is asked again.
            _ => Ok(None),
        }
    }

    /// Writes a binding into the store: from now on, only this request can run steps with its key.
    /// If an earlier attempt has written the binding already, returns that one.
    ///
    /// # Errors
    ///
    /// A request with another fingerprint has begun steps with this key, or the store cannot be
    /// used.
    pub(super) async fn create(store: &dyn Store, request: &Request) -> Result<Self, Refusal> {
        let record =
            Arc::new(Record::new(request.fingerprint, BINDING_STATUS, [], None).ending_now());
        let entry = Entry::Record {
            token: Token::unique(),
            record,
        };
        match store
            .put(
                &Self::storage_key(&request.key),
                entry.clone(),
                MAX_RETENTION,
            )
            .await
        {
            Ok(Put::Written { .. }) => Self::read(&entry, request),
            Ok(Put::Refused { stored }) => Self::read(&stored, request),
            _ => Err(Refusal::StoreUnavailable),
        }
    }

    fn read(entry: &Entry, request: &Request) -> Result<Self, Refusal> {
        request
            .compare(entry.fingerprint())
            .map(|()| Self::of(entry))
    }

    /// The storage key for the result of the step with this name.
    pub(super) fn step(&self, name: &str) -> StorageKey {
        let digest = Sha256::new().chain_update(b"idempotent step 1\n");
        let digest = digest.chain_update(self.0.as_bytes()).chain_update(name);
        StorageKey::from_bytes(digest.finalize().into())
    }
}
