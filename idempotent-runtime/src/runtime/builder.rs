//! Configures a runtime, and checks its set-up.

use std::{
    borrow::Cow,
    collections::HashSet,
    fmt,
    sync::{Arc, Once},
};

use axum::http::{HeaderName, response::Parts};
use tokio_util::sync::CancellationToken;

use super::{IdempotencyRuntime, Registry, Runtime, VerdictFn};
#[cfg(feature = "_sql")]
use crate::{database::SqlDatabase, store::SqlStore};
use crate::{
    engine::Engine,
    error::{Error, ErrorKind},
    key::Caller,
    protocol::Protocol,
    settings::Settings,
    store::{Encryption, Store},
    telemetry::{metrics, warnings::Warnings},
    verdict::Verdict,
};

const NO_STORE: &str = "`store` was not called: add `.store(..)` with a `PostgresStore`, a \
    `RedisStore` or a `SqliteStore`. In a test, or if a restart may lose all records and no other \
    replica exists, pass `MemoryStore::new()`";

/// Configures an [`IdempotencyRuntime`].
///
/// ```
/// use idempotent_runtime::{Caller, IdempotencyRuntime, MemoryStore, Settings};
///
/// let runtime = IdempotencyRuntime::builder(Caller::subject())
///     .settings(Settings::default())
///     .store(MemoryStore::new().try_max_bytes(64 * 1024 * 1024)?)
///     .build()?;
/// # drop(runtime);
/// # Ok::<(), idempotent_runtime::Error>(())
/// ```
#[must_use = "a builder has no effect until `build` is called"]
pub struct RuntimeBuilder {
    caller: Caller,
    pub(super) settings: Settings,
    pub(super) store: Option<Arc<dyn Store>>,
    transactions: Vec<Arc<dyn Store>>,
    encryption: Option<Encryption>,
    pub(super) workflows: Registry,
    verdict: Option<Box<VerdictFn>>,
    scope_headers: Vec<String>,
    problem_base: Option<String>,
    protocol: Protocol,
}

impl RuntimeBuilder {
    pub(super) fn new(caller: Caller) -> Self {
        Self {
            caller,
            settings: Settings::default(),
            store: None,
            transactions: Vec::new(),
            encryption: None,
            workflows: Registry::default(),
            verdict: None,
            scope_headers: Vec::new(),
            problem_base: None,
            protocol: Protocol::default(),
        }
    }

    /// The timeouts, sizes and other settings. Default [`Settings::default`].
    pub fn settings(mut self, settings: Settings) -> Self {
        self.settings = settings;
        self
    }

    /// Where claims and records are stored. There is no default, because all replicas must share
    /// one [store](crate::guide::stores), and only you know which.
    pub fn store(mut self, store: impl Store) -> Self {
        self.store = Some(Arc::new(store));
        self
    }

    /// Adds a store for `#[idempotent(transaction)]` handlers, if their database is not the main
    /// [`store`](Self::store). A handler writes its data and its record in one transaction of this
    /// store. Call this once for each kind of database. Workflows do not use this store, and need
    /// [a second runtime](crate::guide::workflow_guarantees#a-store-for-workflows) instead.
    ///
    /// A handler finds only the records in its own store. If a new version of your service adds the
    /// option `transaction` to a handler or removes it, retries of earlier requests run the handler
    /// again. So does a switch between `handle_rpc` and `handle_rpc_in_transaction`.
    ///
    /// ```no_run
    /// # #[cfg(all(feature = "redis", feature = "postgres"))]
    /// # async fn start(pool: sqlx::PgPool) -> Result<(), idempotent_runtime::Error> {
    /// use idempotent_runtime::{Caller, IdempotencyRuntime, PostgresStore, RedisStore};
    ///
    /// let runtime = IdempotencyRuntime::builder(Caller::subject())
    ///     .store(RedisStore::connect("redis://cache.internal", "orders-api").await?)
    ///     .transactions(PostgresStore::new(pool, "orders-api").await?)
    ///     .build()?;
    /// # drop(runtime);
    /// # Ok(())
    /// # }
    /// ```
    #[cfg(feature = "_sql")]
    #[cfg_attr(docsrs, doc(cfg(any(feature = "postgres", feature = "sqlite"))))]
    pub fn transactions<DB: SqlDatabase>(mut self, store: SqlStore<DB>) -> Self {
        self.transactions.push(Arc::new(store));
        self
    }

    /// Encrypts records and journals in all stores of this runtime, also in transactions. Default:
    /// they are stored as plaintext. The [guide](crate::guide::encryption) says what stays readable.
    #[cfg(feature = "encryption")]
    pub fn encryption(mut self, encryption: Encryption) -> Self {
        self.encryption = Some(encryption);
        self
    }

    /// Decides which responses are stored, so that a retry gets them again. Default: every 2xx.
    ///
    /// Use this if a status such as 402 is a final result. The `verdict` option of a handler or a
    /// layer replaces this function, and so does a [`Verdict`] in the response. Whatever this
    /// function returns, a 408 or 504 from inside an [`IdempotencyLayer`](crate::IdempotencyLayer)
    /// is not stored, and neither is an
    /// [`Err` without a status](macro@crate::idempotent#errors-without-a-status) that the attribute
    /// recognizes. Behind the layer, such an `Err` looks like any other 200, and is stored.
    ///
    /// **[`Verdict::OutcomeUnknown`] commits a handler's transaction,** even if the handler has
    /// made only half of its writes. So do not return it for every 5xx. Let the handler return it
    /// after [a call whose outcome is unknown](crate::guide::guarantees#unknown-outcomes).
    ///
    /// ```
    /// use idempotent_runtime::{Caller, IdempotencyRuntime, Verdict};
    ///
    /// let builder = IdempotencyRuntime::builder(Caller::shared()).verdict(|response| {
    ///     let is_final = response.status.is_success() || response.status == 402;
    ///     if is_final {
    ///         Verdict::Store
    ///     } else {
    ///         Verdict::Release
    ///     }
    /// });
    /// # drop(builder);
    /// ```
    pub fn verdict<F>(mut self, verdict: F) -> Self
    where
        F: Fn(&Parts) -> Verdict + Send + Sync + 'static,
    {
        self.verdict = Some(Box::new(verdict));
        self
    }

    /// Headers that belong to the key, such as a tenant or an API version. Two requests with the
    /// same key are independent if these headers have different values. Default: none.
    ///
    /// The order and the case of the names do not matter. If a request lacks one of these headers,
    /// that name has no effect on its key. **If a deployment adds a name to this list or removes
    /// one, a retry of an earlier request that has this header runs the handler again.** A request
    /// with a key gets a 400 if it has one of these headers twice.
    pub fn scope_headers<I>(mut self, names: I) -> Self
    where
        I: IntoIterator<Item: Into<String>>,
    {
        self.scope_headers.extend(names.into_iter().map(Into::into));
        self
    }

    /// The prefix of the field `type` in each error response (RFC 9457). The name of the problem
    /// follows, so end this string with `/`, `#`, `:` or `=`. Default `urn:idempotency:`. With an
    /// `https://` address, clients can find your own documentation.
    pub fn problem_base(mut self, base: impl Into<String>) -> Self {
        self.problem_base = Some(base.into());
        self
    }

    /// The rules of an API standard for idempotency keys, such as the status of the response if a
    /// key was used with a different payload. Default: the IETF draft.
    pub fn protocol(mut self, protocol: Protocol) -> Self {
        self.protocol = protocol;
        self
    }

    /// Checks all values and builds the runtime.
    ///
    /// If you use the crate `metrics`, install its recorder before you call this. Otherwise the
    /// recorder does not get the units and help texts of the metrics.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Configuration`] if values are out of range, if a setting contradicts the
    /// protocol or the store, if the store is missing or cannot protect several replicas as it is
    /// set up, or if a workflow cannot run. The message names all mistakes.
    pub fn build(mut self) -> Result<IdempotencyRuntime, Error> {
        let mut problems = self.protocol.apply(&mut self.settings);
        problems.extend(self.settings.problems());
        if let Some(store) = &self.store {
            problems.extend(self.settings.require_store_timeout(store.timeout()));
            problems.extend(store.check_setup());
        } else {
            problems.push(NO_STORE.to_owned());
        }
        problems.extend(self.caller.problems());
        problems.extend(self.workflow_problems());
        for name in &self.scope_headers {
            if HeaderName::from_bytes(name.as_bytes()).is_err() {
                problems.push(format!(
                    "`scope_headers` has \"{name}\", which is not a header name"
                ));
            }
        }
        if let Some(base) = &self.problem_base {
            let has_scheme = base.starts_with("https://") || base.starts_with("urn:");
            if !has_scheme || !base.ends_with(['/', '#', ':', '=']) {
                problems.push(format!(
                    "`problem_base` is `{base}`, but it must begin with `https://` or `urn:`, and \
                     end with `/`, `#`, `:` or `=`, because the name of an error is added to it"
                ));
            }
        }
        let kinds = self.transactions.iter().map(|store| (**store).type_id());
        if kinds.collect::<HashSet<_>>().len() < self.transactions.len() {
            problems.push(
                "`transactions` is called twice for the same kind of database, so it is unclear \
                 which store a `Tx` uses: remove one of the calls"
                    .to_owned(),
            );
        }
        if let Some(store) = self.store.take().filter(|_| problems.is_empty()) {
            return Ok(self.assemble(store));
        }
        Err(Error::new(
            ErrorKind::Configuration,
            format!(
                "the idempotency runtime cannot be built: {}",
                problems.join("; ")
            ),
        ))
    }

    /// Builds the runtime without checking the values.
    pub(super) fn assemble(self, store: Arc<dyn Store>) -> IdempotencyRuntime {
        if store.is_in_process() {
            if self.workflows.is_empty() {
                warn_of_process_local();
            } else {
                tracing::warn!(
                    "workflows are kept in the memory of this process, so a restart loses the \
                     unfinished ones: outside of tests, use `PostgresStore` or `SqliteStore`"
                );
            }
        } else {
            self.settings.warn_of_short_leases();
        }
        metrics::describe();
        let has_workflows = !self.workflows.is_empty();
        let engine = Engine::new(
            store,
            self.transactions,
            self.encryption.as_ref(),
            &self.settings,
            has_workflows,
        );
        let workflows = Arc::new(self.workflows);
        workflows.start_worker(&engine);
        let mut scope_headers: Vec<_> = self
            .scope_headers
            .iter()
            .filter_map(|name| HeaderName::from_bytes(name.as_bytes()).ok())
            .collect();
        scope_headers.sort_by(|one, other| one.as_str().cmp(other.as_str()));
        scope_headers.dedup();
        IdempotencyRuntime {
            inner: Arc::new(Runtime {
                caller: self.caller,
                scope_headers: scope_headers.into(),
                problem_base: self
                    .problem_base
                    .map_or(Cow::Borrowed("urn:idempotency:"), Cow::Owned),
                protocol: self.protocol,
                verdict: self.verdict,
                engine,
                workflows,
                warnings: Warnings::default(),
                shutdown: CancellationToken::new(),
                shutdown_notice: CancellationToken::new(),
            }),
        }
    }
}

#[cfg(not(feature = "workflow"))]
#[expect(
    clippy::unused_self,
    reason = "the method is the same as with the feature"
)]
impl RuntimeBuilder {
    fn workflow_problems(&self) -> Vec<String> {
        Vec::new()
    }
}

impl fmt::Debug for RuntimeBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RuntimeBuilder")
            .field("caller", &self.caller)
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
}

fn warn_of_process_local() {
    static WARNED: Once = Once::new();
    WARNED.call_once(|| {
        tracing::warn!(
            "idempotency records are kept in the memory of this process, so other replicas do not \
             see them and a restart loses them: use `SqliteStore`, `PostgresStore` or `RedisStore`"
        );
    });
}
