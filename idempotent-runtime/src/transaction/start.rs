//! The workflows that a transaction starts. `Tx::start` only notes them, and the commit writes them.

use std::{any::TypeId, sync::Arc};

use parking_lot::Mutex;

use crate::{
    database::SqlDatabase,
    engine::Engine,
    error::StoreError,
    key::StorageKey,
    store::{Entry, TransactionStore},
};

const NO_WORKER: &str = "`Tx::start` was called in a transaction that is not in the store of a \
    runtime, so no worker would find the workflow. If it is in a store of \
    `RuntimeBuilder::transactions`, pass that store to `RuntimeBuilder::store` instead, after \
    reading the section on moving to another store in `guide::upgrades`. In a consumer, publish an \
    event to the outbox instead";

/// The workflows of one transaction. Its `Tx` adds them, and its `TxReceiver` reads them.
pub(crate) type NewWorkflows = Arc<Mutex<Vec<NewWorkflow>>>;

/// One call of `Tx::start`.
#[cfg_attr(not(feature = "workflow"), expect(dead_code, reason = "workflows"))]
pub(crate) struct NewWorkflow {
    pub(crate) id: String,
    pub(crate) name: &'static str,
    pub(crate) type_id: TypeId,
    pub(crate) type_name: &'static str,
    /// The JSON of the workflow, or the reason why it has none.
    pub(crate) input: Result<String, String>,
}

impl NewWorkflow {
    pub(crate) fn cannot_start(&self, reason: &str) -> String {
        format!(
            "the workflow `{}` cannot start, because {reason}",
            self.name
        )
    }
}

/// What a transaction needs from the runtime whose worker runs its workflows.
pub(crate) trait Starter: Send + Sync {
    fn engine(&self) -> &Engine;

    /// Returns the first journal of `workflow`, or the reason why it cannot start.
    fn journal(&self, workflow: &NewWorkflow) -> Result<(StorageKey, Entry), String>;

    /// Lets the worker of this process begin a workflow whose journal is committed.
    fn begin(&self, name: &str, key: StorageKey);
}

/// The workflows whose journals are part of a transaction.
pub(super) struct StartedWorkflows {
    starter: Arc<dyn Starter>,
    keys: Vec<(&'static str, StorageKey)>,
}

type Journals = Vec<(StorageKey, Entry)>;

impl StartedWorkflows {
    /// Also returns the journals to write, and their store. Fails if a workflow cannot start.
    pub(super) fn prepare<DB: SqlDatabase>(
        workflows: Vec<NewWorkflow>,
        starter: Option<Arc<dyn Starter>>,
    ) -> Result<(Self, TransactionStore<DB>, Journals), StoreError> {
        let store = (starter.as_ref()).and_then(|starter| starter.engine().main_database());
        let (Some(starter), Some(store)) = (starter, store) else {
            return Err(StoreError::rolled_back(NO_WORKER));
        };
        let (mut keys, mut journals) = (Vec::new(), Vec::new());
        for workflow in workflows {
            let (key, journal) = starter
                .journal(&workflow)
                .map_err(|reason| StoreError::rolled_back(workflow.cannot_start(&reason)))?;
            keys.push((workflow.name, key));
            journals.push((key, journal));
        }
        Ok((Self { starter, keys }, store, journals))
    }

    /// Call this after the commit. If the reply to the commit is lost, the next poll of a worker
    /// finds the workflows.
    pub(super) fn begin(self) {
        for (name, key) in self.keys {
            self.starter.begin(name, key);
        }
    }
}
