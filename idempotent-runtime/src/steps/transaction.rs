//! A step that writes to the database in which the journal is.

use axum::BoxError;
use futures_util::FutureExt as _;
use serde::{Serialize, de::DeserializeOwned};
use tracing::Instrument as _;

use super::{
    Steps,
    attempt::StepEvent,
    current::{CurrentStep, describe},
    error::{StepError, StepErrorKind},
};
use crate::{
    record::Token,
    store::{Journals, SqlDatabase, SqlStore, journal::StepKind},
    transaction::{HandlerTransaction, Tx},
};

impl Steps {
    /// Runs `work` in a database transaction, or returns the result that an earlier attempt has
    /// stored. Your rows and the result are committed together, so the step takes effect exactly
    /// once and is never in doubt. If `work` returns `Err`, the transaction is rolled back.
    ///
    /// The [store](crate::RuntimeBuilder::store) of the runtime must be a `PostgresStore` or an
    /// `SqliteStore`, and the transaction runs in its pool. `input` is as in [`call`](Self::call).
    /// Do not call other services in `work`, and do not send `COMMIT` or `ROLLBACK`.
    ///
    /// PostgreSQL cannot commit after a failed statement, so handle an expected conflict with
    /// `ON CONFLICT` or a [savepoint](Tx::savepoint). With an isolation level above
    /// `READ COMMITTED`, a renewal of the lease makes the step fail, so `work` must take less than
    /// a third of the `lease`.
    ///
    #[cfg_attr(feature = "sqlite", doc = "```")]
    #[cfg_attr(not(feature = "sqlite"), doc = "```ignore")]
    /// use idempotent_runtime::{StepError, Steps, Tx};
    /// use sqlx::Sqlite;
    /// async fn order(steps: &mut Steps, item: &str) -> Result<i64, StepError> {
    ///     let insert = async |tx: &mut Tx<Sqlite>| -> sqlx::Result<i64> {
    ///         let query = sqlx::query("INSERT INTO orders (item) VALUES ($1)").bind(item);
    ///         Ok(query.execute(&mut **tx).await?.last_insert_rowid())
    ///     };
    ///     steps.transaction("create-order", item, insert).await
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`call`](Self::call). With another store, the kind is
    /// [`Misuse`](StepErrorKind::Misuse).
    pub async fn transaction<DB, T, E>(
        &mut self,
        name: &str,
        input: &(impl Serialize + ?Sized),
        work: impl AsyncFnOnce(&mut Tx<DB>) -> Result<T, E>,
    ) -> Result<T, StepError>
    where
        DB: SqlDatabase,
        T: Serialize + DeserializeOwned,
        E: Into<BoxError>,
    {
        let mut step =
            CurrentStep::begin(&self.attempt, describe(StepKind::Transaction, name, input))?;
        if step.has_result() {
            return step.end();
        }
        let store = journal_database::<DB>(&step)?;
        step.check_limit().await?;

        step.notify(StepEvent::BeforeEffect);
        // The futures of `sqlx` are boxed, so that they do not enlarge the future of the handler.
        let begun = HandlerTransaction::begin(&store).boxed().await;
        let (tx, transaction) = begun.map_err(|error| step.store_failed(error))?;
        // If this future is dropped, `tx` must be dropped first, so that `transaction` gets the
        // connection back and closes it.
        let mut tx = tx;
        let outcome = work(&mut tx)
            .instrument(step.span.handle())
            .await
            .map_err(|error| step.failed(error))
            .and_then(|value| step.set_result(&value))
            .and_then(|()| step.read_result::<T>().map(drop));
        drop(tx);
        if let Err(error) = outcome {
            transaction.roll_back().boxed().await;
            return Err(error);
        }
        step.notify(StepEvent::AfterEffect);

        step.stage();
        step.journal.version = Token::unique();
        let journal = step.journal.to_entry();
        let committed = transaction
            .commit_with_journal(&store, &step.request.key, step.expected, &journal)
            .boxed()
            .await;
        step.confirm(committed)?;
        step.end()
    }
}

fn journal_database<DB: SqlDatabase>(step: &CurrentStep<'_>) -> Result<SqlStore<DB>, StepError> {
    let store = step
        .request
        .store()
        .journals()
        .and_then(Journals::sql_store);
    store.and_then(|store| store.downcast_ref().cloned()).ok_or_else(|| {
        let message = format!(
            "did not run, because its transaction must also write the journal, which is not in {0}: give `RuntimeBuilder::store` a store in your {0} database",
            DB::NAME
        );
        step.error(StepErrorKind::Misuse, &message)
    })
}
