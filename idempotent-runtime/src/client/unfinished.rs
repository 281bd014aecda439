//! Remembers a request, in case a middleware before `Retry` sends it again.

use std::{
    collections::HashMap,
    sync::{Arc, atomic::AtomicBool},
};

use axum::http::{Extensions, Method};
use parking_lot::Mutex;
use reqwest::{Body, Request, Url};
use sha2::{Digest as _, Sha256};

use crate::{clock::Instant, key::IdempotencyKey};

/// What is known about the earlier attempts of a request. All calls with this request share it.
#[derive(Default)]
pub(super) struct EarlierAttempts {
    /// The end of the last attempt without a response. The server may still work on this attempt,
    /// and answer the next one with a 409. So the client retries a 409 for a while after this time.
    pub(super) lost_at: Option<Instant>,
    /// True after an attempt whose result does not rule out an effect, such as a 500.
    pub(super) is_in_doubt: bool,
}

impl EarlierAttempts {
    /// True if any of these attempts may have taken effect.
    pub(super) fn leave_doubt(&self) -> bool {
        self.is_in_doubt || self.lost_at.is_some()
    }
}

/// An extension, by which an [`Intent`](super::Intent) tells `Retry` what its request doesn't show.
#[derive(Clone)]
pub(super) struct IntentCall {
    pub(super) earlier: Arc<Mutex<EarlierAttempts>>,
    /// No attempt may begin after this time.
    pub(super) expires_at: Option<Instant>,
    /// True if the key is random, and the intent has not been read from storage.
    pub(super) has_new_key: bool,
}

/// What must be equal if a request is sent again. Its headers may differ, such as a new token.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct RequestId {
    method: Method,
    url: Url,
    body_digest: [u8; 32],
}

/// A request that has had no final success yet.
#[derive(Clone)]
pub(super) struct Unfinished {
    /// Used unless the caller has chosen a key.
    pub(super) random_key: IdempotencyKey,
    pub(super) earlier: Arc<Mutex<EarlierAttempts>>,
    /// True if an attempt of this call may have taken effect. Unlike `earlier`, this doesn't
    /// include the earlier calls of an intent, or a rejection could never become final.
    pub(super) is_call_in_doubt: Arc<AtomicBool>,
}

/// An extension, which all requests of one call share, also a request that refreshes a token.
#[derive(Clone, Default)]
struct UnfinishedRequests(HashMap<RequestId, Unfinished>);

impl RequestId {
    pub(super) fn of(request: &Request) -> Self {
        let body = request.body().and_then(Body::as_bytes).unwrap_or_default();
        Self {
            method: request.method().clone(),
            url: request.url().clone(),
            body_digest: Sha256::digest(body).into(),
        }
    }

    /// Returns what is known about this request, and remembers it if it is new.
    pub(super) fn begin(&self, extensions: &mut Extensions) -> Unfinished {
        let intent = extensions.get::<IntentCall>();
        let of_intent = intent.map(|intent| Arc::clone(&intent.earlier));
        let UnfinishedRequests(requests) = extensions.get_or_insert_default();
        let request = requests.entry(self.clone()).or_insert_with(|| Unfinished {
            random_key: IdempotencyKey::unique(),
            earlier: of_intent.unwrap_or_default(),
            is_call_in_doubt: Arc::default(),
        });
        request.clone()
    }

    /// After a final success, the same request is a new operation.
    pub(super) fn finish(&self, extensions: &mut Extensions) {
        if let Some(UnfinishedRequests(requests)) = extensions.get_mut() {
            requests.remove(self);
        }
    }
}
