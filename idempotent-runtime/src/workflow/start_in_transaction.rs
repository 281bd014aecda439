//! Starts a workflow together with the commit of a [`Tx`].

use std::{
    any::{TypeId, type_name},
    sync::Arc,
};

use sqlx::Database;

use super::{
    Workflow,
    json::read_input,
    registry::Registry,
    run::{OpenError, max_input_bytes, write_input},
    start::new_journal,
};
use crate::{
    engine::Engine,
    journal::id,
    json::{self, MAX_INPUT_BYTES},
    key::StorageKey,
    random,
    store::Entry,
    transaction::{NewWorkflow, Starter, Tx, TxReceiver},
};

impl<DB: Database> Tx<DB> {
    /// Starts `workflow` if, and only if, this transaction commits (feature `workflow`).
    ///
    /// Use it for [work that must follow your writes](crate::guide::background#work-after-the-commit)
    /// even after a crash, such as an email. The background worker begins the workflow right after
    /// the commit. Nobody waits for the workflow, or gets its response.
    ///
    #[cfg_attr(feature = "sqlite", doc = "```")]
    #[cfg_attr(not(feature = "sqlite"), doc = "```ignore")]
    /// # use axum::http::StatusCode;
    /// # use idempotent_runtime::{BoxError, Tx, idempotent, workflow::{Steps, Workflow}};
    /// # use sqlx::{Sqlite, SqlitePool};
    /// # #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
    /// # struct SendReceipt { order: i64 }
    /// # impl Workflow for SendReceipt {
    /// #     const NAME: &str = "receipt";
    /// #     type State = ();
    /// #     type Response = ();
    /// #     async fn run(self, (): &(), _: &mut Steps) -> Result<(), BoxError> { Ok(()) }
    /// # }
    /// #[idempotent(transaction)]
    /// async fn create_order(mut tx: Tx<Sqlite>) -> Result<StatusCode, StatusCode> {
    ///     let order = sqlx::query_scalar("INSERT INTO orders (item) VALUES ('tea') RETURNING id")
    ///         .fetch_one(&mut *tx)
    ///         .await
    ///         .map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?;
    ///     tx.start(SendReceipt { order });
    ///     Ok(StatusCode::CREATED)
    /// }
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), sqlx::Error> {
    /// # let mut transaction = SqlitePool::connect("sqlite::memory:").await?.begin().await?;
    /// # let create = "CREATE TABLE orders (id INTEGER PRIMARY KEY, item TEXT)";
    /// # sqlx::raw_sql(create).execute(&mut *transaction).await?;
    /// // A unit test sees what the handler would start.
    /// let (tx, receiver) = Tx::lend(transaction);
    /// let response = create_order(tx.into()).into_inner().await;
    /// assert_eq!(response, Ok(StatusCode::CREATED));
    /// let receipts = receiver.started::<SendReceipt>();
    /// assert_eq!(receipts, [SendReceipt { order: 1 }]);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Returns the [id](super::Steps::id) of the new workflow, which is random. To
    /// [wake](crate::IdempotencyRuntime::wake) or find the workflow later, store the id with your
    /// rows.
    ///
    /// The workflow is written just before the commit, so a `ROLLBACK TO` that you send as SQL does
    /// not undo this call. Use [`savepoint`](Self::savepoint), and start the workflow after you have
    /// committed the savepoint. A `Tx` that a unit test has made with [`lend`](Self::lend) or `From`
    /// has no runtime, so it starts nothing, even if you commit its transaction.
    ///
    /// If the workflow cannot start, the whole transaction is rolled back, and the log says why. The
    /// possible reasons are:
    ///
    /// - `W` is not [registered](crate::RuntimeBuilder::workflow).
    /// - The input does not round-trip through JSON, or is larger than a quarter of
    ///   [`max_journal_bytes`](super::WorkflowSettings::max_journal_bytes). Pass ids instead of whole
    ///   rows.
    /// - The `Tx` belongs to a consumer of messages, or to a store of
    ///   [`transactions`](crate::RuntimeBuilder::transactions), where no worker looks for workflows.
    #[expect(
        clippy::needless_pass_by_value,
        reason = "a workflow is started by value everywhere"
    )]
    pub fn start<W: Workflow>(&mut self, workflow: W) -> String {
        let uuid = uuid::Builder::from_random_bytes(random::bytes()).into_uuid();
        let id = format!("{}/{uuid}", W::NAME);
        // Only the commit knows the settings, so it checks the size again.
        let input = write_input(&workflow, MAX_INPUT_BYTES);
        self.workflows.lock().push(NewWorkflow {
            id: id.clone(),
            name: W::NAME,
            type_id: TypeId::of::<W>(),
            type_name: type_name::<W>(),
            input: input.map_err(|error| error.to_string()),
        });
        id
    }
}

impl<DB: Database> TxReceiver<DB> {
    /// Returns the workflows of the type `W` that were passed to [`Tx::start`], in the order of those
    /// calls (feature `workflow`). A `Tx` from [`lend`](Tx::lend) never stores or runs them.
    ///
    /// # Panics
    ///
    /// If one of them does not round-trip through JSON, which would prevent a real commit.
    #[must_use]
    #[expect(clippy::panic, reason = "only unit tests call this")]
    pub fn started<W: Workflow>(&self) -> Vec<W> {
        let read = |workflow: &NewWorkflow| {
            let input = workflow.input.clone().and_then(|input| read_input(&input));
            input.unwrap_or_else(|reason| panic!("{}", workflow.cannot_start(&reason)))
        };
        let workflows = self.workflows.lock();
        workflows
            .iter()
            .filter(|workflow| workflow.type_id == TypeId::of::<W>())
            .map(read)
            .collect()
    }
}

impl Registry {
    /// Returns what a transaction in the store of `engine` needs to start these workflows.
    pub(crate) fn starter(self: &Arc<Self>, engine: &Arc<Engine>) -> Arc<dyn Starter> {
        Arc::new(RegisteredStarter {
            engine: Arc::clone(engine),
            registry: Arc::clone(self),
        })
    }
}

struct RegisteredStarter {
    engine: Arc<Engine>,
    registry: Arc<Registry>,
}

impl RegisteredStarter {
    /// A crash test knows only the workflow that it tests, and must have no worker.
    fn is_crash_test(&self) -> bool {
        self.registry.observer.is_some()
    }
}

impl Starter for RegisteredStarter {
    fn engine(&self) -> &Engine {
        &self.engine
    }

    fn journal(&self, workflow: &NewWorkflow) -> Result<(StorageKey, Entry), String> {
        let NewWorkflow { id, name, .. } = workflow;
        if !self.is_crash_test() {
            (self.registry).require_type(name, workflow.type_id, workflow.type_name)?;
        }
        let settings = &self.engine.settings;
        let input = workflow.input.clone()?;
        if json::is_longer(&input, max_input_bytes(settings)) {
            return Err(OpenError::TooLarge.to_string());
        }
        let journal = new_journal(id, name, input, settings);
        Ok((id::key_of_started(id)?, journal.to_entry()))
    }

    fn begin(&self, name: &str, key: StorageKey) {
        tracing::debug!(%key, workflow = name, "a transaction has started a workflow");
        if !self.is_crash_test() {
            self.registry.start_worker(&self.engine);
            self.registry.continue_started(name, key);
        }
    }
}
