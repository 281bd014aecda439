//! Tells a handler its idempotency key, and whether a duplicate may be running.

use std::{
    convert::Infallible,
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use axum::{
    extract::FromRequestParts,
    http::{Extensions, HeaderMap, HeaderValue, request::Parts},
};

use super::VerdictRule;
use crate::{
    engine::{Request, RunningClaim},
    key::IdempotencyKey,
    runtime::{self, Runtime},
};

/// The idempotency key of the request, as an extractor for handlers. With the feature `postgres`, it
/// also lets a handler record its response in [its own transaction](crate::guide::own_transaction).
///
/// Make the context an argument of the handler. If the handler extracts the context from a
/// `Request` instead, the context does not know the key. Then [`key`](Self::key) is `None`, as for
/// a request without a key or a handler without `#[idempotent]`. To get a key for a call to another
/// service, use a [`Workflow`](crate::workflow::Workflow).
///
/// ```
/// use idempotent_runtime::{IdempotencyContext, idempotent};
///
/// #[idempotent]
/// async fn create_order(context: IdempotencyContext) -> &'static str {
///     if context.is_guarded() {
///         "a retry is safe"
///     } else {
///         "a retry may run again"
///     }
/// }
/// ```
///
/// `IdempotencyContext::default()` is the context of a request without a key. Pass it to your own
/// functions if a unit test or a job calls them. A handler must pass on its own context instead.
#[derive(Clone, Default)]
pub struct IdempotencyContext(Arc<RunContext>);

/// Marks a request that has passed through an [`IdempotencyLayer`](crate::IdempotencyLayer), so
/// that a handler below it does not claim the key again. The layer puts this value into the
/// extensions.
#[derive(Clone)]
pub(super) struct BelowLayer {
    /// A batch route can copy the extensions to other requests. Their keys tell them apart.
    key: Option<HeaderValue>,
}

impl BelowLayer {
    pub(super) fn new(headers: &HeaderMap, extensions: &Extensions) -> Self {
        let header = runtime::key_header(runtime::of(extensions));
        let key = headers.get(header).cloned();
        Self { key }
    }

    pub(super) fn is_set(headers: &HeaderMap, extensions: &Extensions) -> bool {
        let mark = extensions.get::<Self>();
        mark.is_some_and(|mark| mark.key == Self::new(headers, extensions).key)
    }
}

/// The extension in which the extractors of a request find its context.
struct ContextSlot(IdempotencyContext);

/// Until a request has taken the context, each copy of the extensions gets a new one. A batch route
/// can give such copies to several requests. If they shared a context, one handler would record its
/// response under the key of another.
impl Clone for ContextSlot {
    fn clone(&self) -> Self {
        let Self(context) = self;
        if context.has_begun() || context.0.is_taken.load(Ordering::Relaxed) {
            return Self(context.clone());
        }
        Self(IdempotencyContext(Arc::new(RunContext {
            original: Some(context.clone()),
            has_seen_key: context.0.has_seen_key,
            ..RunContext::default()
        })))
    }
}

/// The data that all clones of a context share.
#[derive(Default)]
#[cfg_attr(
    not(feature = "postgres"),
    expect(dead_code, reason = "only `prepare_record` reads some fields")
)]
struct RunContext {
    /// Set when the handler begins, which is after all extractors. `None` if the request has no
    /// key.
    run: OnceLock<Option<KeyedRun>>,
    /// True if a request with a key will begin this context after its last extractor.
    is_taken: AtomicBool,
    /// The context in the extensions from which those of this request were copied. An earlier
    /// extractor or middleware of the same request may hold it, so it learns the key too.
    original: Option<IdempotencyContext>,
    /// True if the request has met an attribute or a second layer below the layer. The response
    /// cannot carry this mark, because a layer in between may replace the response.
    is_guarded_twice: AtomicBool,
    /// True if the request showed a key when this context was extracted. A context that is the last
    /// argument does not begin without a key, so only this tells `prepare_record` whether the
    /// attribute is missing.
    has_seen_key: bool,
}

/// The key and the claim of a running request.
#[derive(Clone)]
#[cfg_attr(
    not(feature = "postgres"),
    expect(dead_code, reason = "only `prepare_record` reads some fields")
)]
pub(super) struct KeyedRun {
    pub(super) key: IdempotencyKey,
    pub(super) is_guarded: bool,
    pub(super) claim: Option<Arc<RunningClaim>>,
    pub(super) request: Arc<Request>,
    pub(super) runtime: Arc<Runtime>,
    pub(super) verdict_rule: VerdictRule,
}

impl IdempotencyContext {
    /// The client's key.
    ///
    /// **Do not send it to a provider unchanged.** A client can choose the key of another client,
    /// or the provider key of a workflow's step. It can also use one key on two routes, and then pay
    /// once for two sales. So put the operation and the caller before it, as in
    /// `format!("client:buy-ticket:{user_id}:{key}")`. The [guide](crate::guide::workflow_reference)
    /// says what else this prefix must contain.
    #[must_use]
    pub fn key(&self) -> Option<&IdempotencyKey> {
        self.keyed_run().map(|run| &run.key)
    }

    /// True if the key was claimed when the handler began, so that no duplicate runs. False if the
    /// request has no key, or if the handler fails open.
    #[must_use]
    pub fn is_guarded(&self) -> bool {
        self.keyed_run().is_some_and(|run| run.is_guarded)
    }

    /// True if this run has lost its claim, so that a retry may run at the same time. This happens
    /// if the lease expires because the store cannot be reached or the process was suspended. Check
    /// this before you do something that cannot be undone.
    ///
    /// With a [`MemoryStore`](crate::MemoryStore) this is always false. After `prepare_record`, it
    /// can miss a loss, and only the statement of the record is reliable.
    #[must_use]
    pub fn lease_lost(&self) -> bool {
        let claim = self.keyed_run().and_then(|run| run.claim.as_ref());
        claim.is_some_and(|claim| claim.is_lost())
    }

    pub(super) fn mark_guarded_twice(&self) {
        self.0.is_guarded_twice.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_guarded_twice(&self) -> bool {
        self.0.is_guarded_twice.load(Ordering::Relaxed)
    }

    #[cfg(feature = "postgres")]
    pub(super) fn is_without_key(&self) -> bool {
        self.0
            .run
            .get()
            .map_or(!self.0.has_seen_key, Option::is_none)
    }

    pub(super) fn keyed_run(&self) -> Option<&KeyedRun> {
        self.0.run.get()?.as_ref()
    }

    /// Returns the context in the extensions. Ignores the context of another handler that has
    /// passed its request on to this one.
    pub(super) fn requested(headers: &HeaderMap, extensions: &Extensions) -> Option<Self> {
        let context = Self::find(extensions)?;
        (!context.has_begun() || BelowLayer::is_set(headers, extensions)).then(|| context.clone())
    }

    fn find(extensions: &Extensions) -> Option<&Self> {
        extensions.get().map(|ContextSlot(context)| context)
    }

    fn has_begun(&self) -> bool {
        self.0.run.get().is_some()
    }

    /// Returns the context in the extensions. If there is none, this adds a new one for the
    /// arguments that follow.
    fn of(parts: &mut Parts) -> Self {
        Self::requested(&parts.headers, &parts.extensions).unwrap_or_else(|| {
            let header = runtime::key_header(runtime::of(&parts.extensions));
            let has_header = !parts.method.is_safe() && parts.headers.contains_key(header);
            let running = Self::find(&parts.extensions).and_then(Self::keyed_run);
            let context = Self(Arc::new(RunContext {
                has_seen_key: has_header || running.is_some(),
                ..RunContext::default()
            }));
            parts.extensions.insert(ContextSlot(context.clone()));
            context
        })
    }

    /// Returns the context for a request with a key.
    pub(super) fn take(parts: &mut Parts) -> Self {
        let context = Self::of(parts);
        context.0.is_taken.store(true, Ordering::Relaxed);
        context
    }

    /// Called when the handler begins. `run` is `None` if the request has no key.
    pub(super) fn begin(&self, run: Option<KeyedRun>) {
        if let Some(original) = &self.0.original
            && run.is_some()
            && !original.0.is_taken.load(Ordering::Relaxed)
        {
            original.begin(run.clone());
        }
        // Only an original can have begun already, with another request of a batch.
        drop(self.0.run.set(run));
    }
}

impl fmt::Debug for IdempotencyContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IdempotencyContext")
            .field("key", &self.key())
            .field("guarded", &self.is_guarded())
            .field("lease_lost", &self.lease_lost())
            .finish()
    }
}

impl<S: Sync> FromRequestParts<S> for IdempotencyContext {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self::of(parts))
    }
}
