//! Tells a handler its idempotency key, and whether a duplicate may be running.

use std::{
    collections::HashSet,
    convert::Infallible,
    fmt,
    sync::{Arc, OnceLock},
};

use axum::{
    extract::FromRequestParts,
    http::{Extensions, request::Parts},
};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::sync::OnceCell;
use uuid::Builder;

use super::binding::Binding;
use crate::{
    engine::{Request, RunningClaim},
    idempotency_key::IdempotencyKey,
    record::Token,
    runtime::Runtime,
};

/// The idempotency key of the request, as an extractor for handlers.
///
/// Make the context an argument of the handler. If the handler extracts the context from a
/// `Request` instead, the context does not know the key. Then [`key`](Self::key) is `None` and
/// [child keys](Self::child_key) are random, as for a request without a key or a handler without
/// `#[idempotent]`.
///
/// ```
/// use axum::Json;
/// use idempotent_runtime::{IdempotencyContext, idempotent};
///
/// # async fn charge(_: String) {}
/// #[idempotent]
/// async fn pay(context: IdempotencyContext, amount: Json<u32>) -> String {
///     // The payment provider sees one key for all retries of this request.
///     charge(context.child_key("payment-provider")).await;
///     format!("paid {}", amount.0)
/// }
/// ```
#[derive(Clone, Default)]
pub struct IdempotencyContext(Arc<RunContext>);

/// Marks a request that has passed through an [`IdempotencyLayer`](crate::IdempotencyLayer), so
/// that a handler below it does not claim the key again. The layer puts this value into the
/// extensions.
#[derive(Clone)]
pub(super) struct BelowLayer;

/// The data that all clones of a context share.
struct RunContext {
    /// A random value. For a request without a key, [`child_key`](IdempotencyContext::child_key) is
    /// made from it.
    token: Token,
    /// The names of the steps that this run has begun.
    steps: Mutex<HashSet<String>>,
    /// Set when the handler begins, which is after all extractors. `None` if the request has no
    /// key.
    run: OnceLock<Option<KeyedRun>>,
}

impl Default for RunContext {
    fn default() -> Self {
        Self {
            token: Token::unique(),
            steps: Mutex::default(),
            run: OnceLock::new(),
        }
    }
}

/// The key and the claim of a running request.
pub(super) struct KeyedRun {
    pub(super) key: IdempotencyKey,
    pub(super) request: Arc<Request>,
    pub(super) runtime: Arc<Runtime>,
    /// Says which request the steps of this key belong to, so that another request with the same
    /// key cannot get their results. Set when the first step begins.
    pub(super) binding: OnceCell<Binding>,
    pub(super) is_guarded: bool,
    pub(super) claim: Option<Arc<RunningClaim>>,
}

impl IdempotencyContext {
    /// The client's key.
    #[must_use]
    pub fn key(&self) -> Option<&IdempotencyKey> {
        self.keyed_run().map(|run| &run.key)
    }

    /// Returns a key for a call to another service, in the form of a UUID. If the client retries
    /// its request, the handler gets the same key again. Each `purpose` has a different key.
    ///
    /// If the client has sent no key, this key is random: it stays the same while the handler runs,
    /// but a retry gets a different key. An extractor that calls this method also gets a random
    /// key, because the key of the request is known only after all extractors have run.
    ///
    /// If several of your services call the same provider, begin `purpose` with the name of the
    /// service, so that their keys differ. This key also changes if a release changes the route,
    /// the options `name`, `subject`, `key`, `compare` or `ignore` of the handler, or how the
    /// runtime tells callers apart.
    #[must_use]
    pub fn child_key(&self, purpose: &str) -> String {
        let request = match self.keyed_run() {
            Some(run) => Sha256::new()
                .chain_update(b"idempotent child 1\n")
                .chain_update(run.request.key.as_bytes())
                .chain_update(run.request.fingerprint.lasting()),
            None => Sha256::new().chain_update(self.0.token.as_bytes()),
        };
        uuid(&request.chain_update(purpose).finalize().into())
    }

    /// True if the key was claimed when the handler began, so that no duplicate runs. False if the
    /// request has no key, or if the store has failed and the handler runs without a claim.
    #[must_use]
    pub fn guarded(&self) -> bool {
        self.keyed_run().is_some_and(|run| run.is_guarded)
    }

    /// True if this run has lost its claim, so that a retry may run at the same time. This happens
    /// if the lease expires because the store cannot be reached or the process was suspended. Check
    /// this before you do something that cannot be undone.
    ///
    /// With a [`MemoryStore`](crate::MemoryStore) this is always false.
    #[must_use]
    pub fn lease_lost(&self) -> bool {
        let claim = self.keyed_run().and_then(|run| run.claim.as_ref());
        claim.is_some_and(|claim| claim.is_lost())
    }

    /// False if this run has begun a step with this name before.
    pub(super) fn begin_step(&self, name: &str) -> bool {
        self.0.steps.lock().insert(name.to_owned())
    }

    /// The handler may try a step again, unless it has succeeded.
    pub(super) fn end_step(&self, name: &str, has_succeeded: bool) {
        if !has_succeeded {
            self.0.steps.lock().remove(name);
        }
    }

    pub(super) fn keyed_run(&self) -> Option<&KeyedRun> {
        self.0.run.get()?.as_ref()
    }

    /// Returns the context in the extensions. Ignores the context of another handler that has
    /// passed its request on to this one.
    pub(super) fn requested(extensions: &Extensions) -> Option<Self> {
        let context = extensions.get::<Self>()?;
        let is_new = context.0.run.get().is_none();
        (is_new || extensions.get::<BelowLayer>().is_some()).then(|| context.clone())
    }

    /// Returns the context in the extensions. If there is none, this adds a new one for the
    /// arguments that follow.
    pub(super) fn of(extensions: &mut Extensions) -> Self {
        Self::requested(extensions).unwrap_or_else(|| {
            let context = Self::default();
            extensions.insert(context.clone());
            context
        })
    }

    /// Called when the handler begins. `run` is `None` if the request has no key.
    pub(super) fn begin(&self, run: Option<KeyedRun>) {
        // This cannot fail, because a request runs only once.
        drop(self.0.run.set(run));
    }
}

/// Writes the first half of a digest as a UUID of version 8 (RFC 9562, section 5.8).
fn uuid(digest: &[u8; 32]) -> String {
    let half = digest.first_chunk().copied().unwrap_or_default();
    Builder::from_custom_bytes(half).into_uuid().to_string()
}

impl fmt::Debug for IdempotencyContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IdempotencyContext")
            .field("key", &self.key())
            .field("guarded", &self.guarded())
            .field("lease_lost", &self.lease_lost())
            .finish()
    }
}

impl<S: Sync> FromRequestParts<S> for IdempotencyContext {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self::of(&mut parts.extensions))
    }
}
