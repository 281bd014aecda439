//! A replica of the service, and two encryption keys.

use std::{sync::Arc, time::Duration};

use axum::{Extension, Router};
use futures_util::future::BoxFuture;
use idempotent_runtime::{
    Caller, Error, IdempotencyRuntime, RuntimeBuilder, Settings, Subject,
    once::OnceError,
    operator::{Decision, JournalFilter, KeyState, OperatorHandle},
    store::{Encryption, EncryptionKey, StorageKey},
};
use idempotent_tests::{
    http::{Reply, keyed, send},
    payments,
    store::HOUR,
    wait::eventually,
};
use sqlx::PgPool;

use super::{
    handlers::{Effects, Order, SUBJECT, routes},
    stores::AnyStore,
};

pub(crate) fn old_key() -> EncryptionKey {
    EncryptionKey::from_bytes([1; 32])
}

pub(crate) fn new_key() -> EncryptionKey {
    EncryptionKey::from_bytes([2; 32])
}

/// Pads an input, so that its journal gets a summary.
pub(crate) fn large(input: &str) -> String {
    format!("{input:>5000}")
}

/// No renewal and no timeout comes between the steps of a test, however slow the machine is.
fn settings() -> Settings {
    payments::settings()
        .lease(HOUR)
        .store_timeout(Duration::from_mins(1))
}

/// The builder of a replica without a worker.
pub(crate) fn builder(store: &AnyStore, encryption: Option<Encryption>) -> RuntimeBuilder {
    let builder = IdempotencyRuntime::builder(Caller::shared())
        .settings(settings().workflows(|workflows| workflows.worker_concurrency(0)))
        .store(Arc::clone(store));
    match encryption {
        Some(encryption) => builder.encryption(encryption),
        None => builder,
    }
}

pub(crate) struct Replica {
    pub(crate) runtime: IdempotencyRuntime,
    pub(crate) effects: Effects,
    app: Router,
}

impl Replica {
    pub(crate) fn new(store: &AnyStore, encryption: Option<Encryption>) -> Self {
        Self::build(builder(store, encryption))
    }

    /// Encrypts with the [`old_key`].
    pub(crate) fn encrypting(store: &AnyStore) -> Self {
        Self::new(store, Some(Encryption::new(old_key())))
    }

    pub(crate) fn with_worker(store: &AnyStore, encryption: Option<Encryption>) -> Self {
        Self::build(builder(store, encryption).settings(settings()))
    }

    /// Can decide an unknown outcome after a second.
    pub(crate) fn for_decisions(store: &AnyStore, encryption: Option<Encryption>) -> Self {
        let moment = Duration::from_millis(1);
        let settings = settings().workflows(|workflows| {
            workflows
                .worker_concurrency(0)
                .call_timeout(moment)
                .call_grace_period(moment)
        });
        Self::build(builder(store, encryption).settings(settings))
    }

    pub(crate) fn build(builder: RuntimeBuilder) -> Self {
        let effects = Effects::default();
        let runtime = builder.workflow::<Order>(effects.clone()).build().unwrap();
        let app = routes(effects.clone()).layer(Extension(runtime.clone()));
        Self {
            runtime,
            effects,
            app,
        }
    }

    /// Adds the pool that `/own` needs.
    pub(crate) fn with_pool(mut self, pool: PgPool) -> Self {
        self.app = self.app.layer(Extension(pool));
        self
    }

    /// The number of runs, charges and shipments on this replica.
    pub(crate) fn effect_count(&self) -> usize {
        self.effects.runs.count() + self.effects.shipments.count()
    }

    /// Sends a request whose key is its body.
    pub(crate) fn send(&self, path: &str, body: &str) -> BoxFuture<'_, Reply> {
        self.send_with_key(path, body.trim(), body)
    }

    pub(crate) fn send_with_key(&self, path: &str, key: &str, body: &str) -> BoxFuture<'_, Reply> {
        Box::pin(send(&self.app, keyed(path, key, body.to_owned())))
    }

    pub(crate) async fn id(&self, path: &str, body: &str) -> StorageKey {
        let subject = Subject::new(SUBJECT);
        let route = format!("POST {path}");
        let id = self
            .runtime
            .operator()
            .id_of(Some(&subject), &route, body.trim());
        id.await.unwrap().unwrap()
    }

    /// Sends a request that succeeds, and returns the id of its record.
    pub(crate) async fn complete(&self, path: &str, body: &str) -> StorageKey {
        self.send(path, body).await.assert_fresh(201);
        self.id(path, body).await
    }

    /// Sends an order that fails after its charge, and returns the id of its journal.
    pub(crate) async fn leave_open(&self, body: &str) -> StorageKey {
        self.effects.set_shipping_fails(true);
        self.send("/order", body).await.assert_fresh(502);
        self.effects.set_shipping_fails(false);
        self.drain().await;
        self.id("/order", body).await
    }

    pub(crate) async fn once(&self, key: &'static str) -> Result<String, OnceError<()>> {
        let effects = self.effects.clone();
        let work = async move { Ok(effects.run(key).await) };
        self.runtime
            .once(key, Duration::from_hours(24), || work)
            .await
    }

    pub(crate) async fn start(&self, id: &str) -> Result<StorageKey, Error> {
        self.runtime.start(id, Order::new(id)).await?;
        Ok(OperatorHandle::id_of_workflow(id).unwrap())
    }

    pub(crate) async fn decide(&self, id: StorageKey, decision: Decision) -> Result<(), Error> {
        let operator = self.runtime.operator();
        let version = async || operator.journal(id).await.unwrap().unwrap().version;
        let has_version = async || version().await.is_some();
        eventually("the journal can be decided", has_version).await;
        operator
            .decide(id, version().await.unwrap(), decision)
            .await
    }

    pub(crate) async fn listed(&self) -> Vec<StorageKey> {
        let page = self
            .runtime
            .operator()
            .journals(&JournalFilter::new())
            .await
            .unwrap();
        page.journals.iter().map(|journal| journal.id).collect()
    }

    pub(crate) async fn wait_until_finished(&self, id: StorageKey) {
        eventually("the worker finishes the order", async || {
            let state = self.runtime.operator().find(id).await;
            matches!(state, Ok(Some(KeyState::Finished { .. })))
        })
        .await;
    }

    /// Waits until the store has all writes, and stops the worker.
    pub(crate) async fn drain(&self) {
        self.runtime.drain(Duration::from_mins(1)).await.unwrap();
    }
}
