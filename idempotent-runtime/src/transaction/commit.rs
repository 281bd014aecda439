//! Begins and ends the transaction of a handler.

use std::{any::Any, time::Duration};

use async_trait::async_trait;
use parking_lot::Mutex;
use scopeguard::{ScopeGuard, guard};
use sqlx::{Connection as _, SqlSafeStr as _, Transaction, error::DatabaseError};
use tokio::time::sleep;

use super::{TransactionOptions, TransactionStore, Tx, TxReceiver};
use crate::{
    error::StoreError,
    record::Token,
    settings::IsolationLevel,
    storage_key::StorageKey,
    store::{
        self, Entry, EntryVersion, JournalEntry, JournalSet, Journals, ListPosition, Put,
        SqlDatabase, SqlStore, Store, Swap,
        sql::{
            Dialect, Role, RoleChange, SqlErrorKind, SqlPool as _, Statement, TIMEOUT,
            TRANSACTION_QUEUE_TIMEOUT, WritePermit, is_access_denied, reason, source,
            unstable::{TransactionManager as _, close, depth},
            within, within_or_close,
        },
    },
};

/// How long a request without a key waits for the reply to its commit. Its client cannot find out
/// later whether the transaction was committed, so this is long.
const COMMIT_TIMEOUT: Duration = Duration::from_mins(1);
const LOCKED_ROW_INTERVAL: Duration = Duration::from_millis(5);

/// Switches to the role `$1` and its `search_path` `$2` until the end of the transaction. Returns
/// the previous role, the previous `search_path`, and the new role. SQLite has no roles.
const SET_ROLE: &str = include_str!("postgres/set_role.sql");
/// Fails if the handler has ended its transaction. Otherwise does the same as `SET_ROLE`.
const CHECK_OPEN: Statement = Statement {
    postgres: concat!(
        include_str!("postgres/set_role.sql"),
        include_str!("postgres/check_open.sql")
    ),
    sqlite: "RELEASE idempotent; SAVEPOINT idempotent",
};
/// Unlike the commit of `sqlx`, this fails if the handler has ended its transaction. `sqlx` does
/// not know about this commit, and sends a harmless rollback afterwards.
const COMMIT: Statement = Statement {
    postgres: concat!(
        "SELECT 1\n",
        include_str!("postgres/check_open.sql"),
        ";\n",
        include_str!("postgres/commit.sql")
    ),
    sqlite: "RELEASE idempotent; COMMIT",
};

const STILL_IN_USE: &str = "the handler has returned, but a task or the body of its response still \
    has the `Tx`: drop the `Tx` before the handler returns";
const ENDED_EARLY: &str = "the transaction of a handler has ended too early: remove any COMMIT or \
    ROLLBACK from the handler, return an error if a statement fails, and check which of its writes \
    the database has kept";

/// The transaction that a handler uses through its [`Tx`]. If this value is dropped, the
/// transaction is rolled back.
#[derive(Debug)]
pub(crate) struct HandlerTransaction<DB: SqlDatabase> {
    receiver: TxReceiver<DB>,
    permit: WritePermit,
}

impl<DB: SqlDatabase> HandlerTransaction<DB> {
    pub(crate) async fn new(
        transaction: Transaction<'static, DB>,
        permit: WritePermit,
    ) -> sqlx::Result<(Tx<DB>, Self)> {
        let (mut tx, receiver) = Tx::lend(transaction);
        tx.commit_guard = within(TIMEOUT, DB::prevent_commits(&mut tx)).await?;
        Ok((tx, Self { receiver, permit }))
    }

    pub(crate) async fn begin(
        store: &SqlStore<DB>,
        isolation: Option<IsolationLevel>,
    ) -> Result<(Tx<DB>, Self), StoreError> {
        store.table.locate(&*store.pool).await?;
        let (transaction, permit) = store.pool.begin(store.idle_timeout, isolation).await?;
        Ok(Self::new(transaction, permit).await?)
    }

    async fn take(&mut self) -> Result<(Transaction<'static, DB>, WritePermit), StoreError> {
        let returned = self.receiver.receive();
        let returned = returned.ok_or_else(|| StoreError::rolled_back(STILL_IN_USE))?;
        let transaction = within(TIMEOUT, returned.allow_commits()).await;
        Ok((transaction.map_err(not_committed)?, self.permit.take()))
    }

    /// # Errors
    ///
    /// After an error of the kind [`Unavailable`](crate::store::StoreErrorKind::Unavailable), the
    /// transaction may have been committed. After any other error, it was not committed.
    pub(crate) async fn commit(mut self, limit: Duration) -> Result<(), StoreError> {
        let (transaction, _permit) = self.take().await?;
        let mut transaction = guard(transaction, close::<DB>);
        let committed = async {
            check_savepoints::<DB>(&transaction)?;
            let committed = DB::run(&mut transaction, COMMIT.sql::<DB>().into_sql_str());
            within(limit, committed)
                .await
                .map(drop)
                .map_err(not_committed)
        };
        let committed = committed.await;
        let transaction = ScopeGuard::into_inner(transaction);
        if committed.is_err() {
            roll_back(transaction).await;
        }
        committed
    }

    /// Replaces the `expected` entry with an open journal inside this transaction, and commits
    /// both. If another entry is stored, the transaction is rolled back.
    ///
    /// # Errors
    ///
    /// Same as [`commit`](Self::commit).
    pub(crate) async fn commit_with_journal(
        mut self,
        store: &SqlStore<DB>,
        key: &StorageKey,
        expected: EntryVersion,
        journal: &Entry,
    ) -> Result<Swap, StoreError> {
        let (transaction, _permit) = self.take().await?;
        let mut transaction = guard(transaction, close::<DB>);
        let swap = async {
            check_savepoints::<DB>(&transaction)?;
            let role = HandlerRole::leave(store, &mut transaction).await?;
            let swap = loop {
                let swap = store.compare_and_set(
                    &mut transaction,
                    key,
                    expected,
                    Some(journal),
                    Duration::MAX,
                );
                match swap.await? {
                    Some(swap) => break swap,
                    // A renewal of the lease is writing the row.
                    None => sleep(LOCKED_ROW_INTERVAL).await,
                }
            };
            role.restore::<DB>(&mut transaction).await?;
            Ok(swap)
        };
        let swap = within(TIMEOUT + journal.transfer_time(), swap).await;
        let transaction = ScopeGuard::into_inner(transaction);
        if let Ok(Swap::Written { .. }) = swap {
            within_or_close::<DB, _>(transaction.commit())
                .await
                .map_err(not_committed)?;
        } else {
            roll_back(transaction).await;
        }
        swap
    }

    pub(crate) async fn roll_back(mut self) {
        if let Ok((transaction, _permit)) = self.take().await {
            roll_back(transaction).await;
        }
    }
}

/// The handler has panicked or was dropped. The connection is closed, because a `COPY` command may
/// be unfinished: see [`roll_back`].
impl<DB: SqlDatabase> Drop for HandlerTransaction<DB> {
    fn drop(&mut self) {
        if let Some(transaction) = self.receiver.receive() {
            close::<DB>(transaction);
        }
    }
}

/// The role that a handler has set in its transaction. `None` if it is the role of the service.
///
/// PostgreSQL checks privileges before a statement runs, so a change of the role needs a round trip
/// of its own. That is why a handler must declare `changes_role`.
#[must_use = "deferred triggers must run with the role of the handler"]
struct HandlerRole(Option<Role>);

impl HandlerRole {
    /// Switches to the role of the service, which may write to the table of the store. Fails if the
    /// handler has ended its transaction.
    async fn leave<DB: SqlDatabase>(
        store: &SqlStore<DB>,
        transaction: &mut DB::Connection,
    ) -> Result<Self, StoreError> {
        let values = store.table.locate(&*store.pool).await?.role.values();
        let check_open = CHECK_OPEN.sql::<DB>().into_sql_str();
        let changes = DB::fetch::<RoleChange>(transaction, &check_open, &values).await;
        let change = changes.map_err(not_committed)?.pop();
        Ok(Self(change.and_then(|change| change.previous)))
    }

    async fn restore<DB: SqlDatabase>(self, transaction: &mut DB::Connection) -> store::Result<()> {
        if let Some(role) = self.0 {
            let restored = DB::execute(transaction, &SET_ROLE.into_sql_str(), &role.values()).await;
            restored.map_err(not_committed)?;
        }
        Ok(())
    }
}

/// The transaction that a request runs in.
pub(crate) struct OpenTransaction<DB: SqlDatabase> {
    store: SqlStore<DB>,
    options: Mutex<TransactionOptions>,
    /// The argument of the handler, until the handler takes it.
    tx: Mutex<Option<Tx<DB>>>,
    /// The transaction, which the handler uses through its `Tx`. `None` before it has begun and
    /// after its end.
    transaction: Mutex<Option<HandlerTransaction<DB>>>,
}

impl<DB: SqlDatabase> OpenTransaction<DB> {
    pub(crate) fn new(store: SqlStore<DB>) -> Self {
        Self {
            store,
            options: Mutex::default(),
            tx: Mutex::default(),
            transaction: Mutex::default(),
        }
    }

    /// The argument of the handler.
    ///
    /// # Panics
    ///
    /// If the transaction has not begun, or if this is called twice.
    #[expect(
        clippy::expect_used,
        reason = "generated code calls `tx` once, after the `BEGIN`"
    )]
    pub(crate) fn tx(&self) -> Tx<DB> {
        let tx = self.tx.lock().take();
        tx.expect("the transaction has not begun, or the handler has its `Tx` already")
    }

    fn lend(&self, (tx, transaction): (Tx<DB>, HandlerTransaction<DB>)) {
        *self.tx.lock() = Some(tx);
        *self.transaction.lock() = Some(transaction);
    }

    fn take(&self) -> Result<HandlerTransaction<DB>, StoreError> {
        // If the handler has not taken the `Tx`, it is still here. Dropping it returns the
        // transaction to `transaction`.
        drop(self.tx.lock().take());
        let transaction = self.transaction.lock().take();
        transaction.ok_or_else(|| StoreError::rolled_back("the transaction has not begun"))
    }

    async fn commit_with_record(&self, key: &StorageKey, record: &Entry) -> store::Result<Put> {
        let (mut transaction, _permit) = self.take()?.take().await?;
        let recorded = self.write_record(&mut transaction, key, record);
        if let Err(error) = within(TIMEOUT + record.transfer_time(), recorded).await {
            roll_back(transaction).await;
            return Err(error);
        }
        tracing::trace!(%key, "committing the transaction");
        within_or_close::<DB, _>(transaction.commit())
            .await
            .map_err(not_committed)?;
        tracing::trace!(%key, "committed the transaction");
        Ok(Put::Written {
            replaced: Some(record.token()),
        })
    }

    async fn write_record(
        &self,
        transaction: &mut DB::Connection,
        key: &StorageKey,
        record: &Entry,
    ) -> store::Result<()> {
        check_savepoints::<DB>(transaction)?;
        tracing::trace!(%key, "recording in the transaction");
        let changes_role = self.options.lock().changes_role;
        let role = if changes_role {
            HandlerRole::leave(&self.store, transaction).await?
        } else {
            HandlerRole(None)
        };
        match self.store.complete(transaction, key, record).await {
            Ok(true) => role.restore::<DB>(transaction).await,
            Ok(false) => Err(StoreError::rolled_back(ENDED_EARLY)),
            Err(error) => Err(match source(&error) {
                // The service has written the claim, so its own role is not denied.
                Some(denied) if !changes_role && is_access_denied(denied) => {
                    let message = format!(
                        "{}. The handler has changed its role: add `changes_role` to its attribute",
                        reason(denied)
                    );
                    StoreError::rolled_back(message).with_source_of(error)
                }
                _ => not_committed(error),
            }),
        }
    }

    async fn begin_with_claim(
        &self,
        key: &StorageKey,
        claim: &Entry,
        lifetime: Duration,
    ) -> Result<Put, StoreError> {
        tracing::trace!(%key, "beginning a transaction");
        self.store.table.locate(&*self.store.pool).await?;
        if DB::DIALECT == Dialect::Sqlite {
            let mut connection = self.store.pool.reader(TRANSACTION_QUEUE_TIMEOUT).await?;
            // If the key is taken already, this request need not wait for other writers. So this is
            // checked first.
            let found = self.store.find_rejection(&mut connection, key, claim);
            if let Some(rejection) = within(TIMEOUT, found).await? {
                return Ok(rejection);
            }
        }
        let isolation = self.options.lock().isolation;
        let begun = self.store.pool.begin(self.store.idle_timeout, isolation);
        let (transaction, permit) = begun.await?;
        tracing::trace!(%key, "claiming in the transaction");
        // After an error, or if the client disconnects meanwhile, the connection is closed, because
        // its last command may never get a reply.
        let mut transaction = guard(transaction, close::<DB>);
        let claimed = self.store.write(&mut transaction, key, claim, lifetime);
        let put = within(TIMEOUT, claimed).await?.unwrap_or(Put::Locked);
        let transaction = ScopeGuard::into_inner(transaction);
        if let Put::Written { .. } = put {
            tracing::trace!(%key, "claimed in the transaction");
            self.lend(HandlerTransaction::new(transaction, permit).await?);
        } else {
            abandon(transaction).await;
        }
        Ok(put)
    }
}

#[async_trait]
impl<DB: SqlDatabase> Store for OpenTransaction<DB> {
    async fn get(&self, key: &StorageKey) -> store::Result<Option<Entry>> {
        within(TIMEOUT, self.store.get(key)).await
    }

    async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> store::Result<Put> {
        match entry {
            Entry::Claim(_) => self.begin_with_claim(key, &entry, lifetime).await,
            Entry::Record { .. } => self.commit_with_record(key, &entry).await,
            // An unknown outcome whose transaction was not committed.
            Entry::Journal(_) => within(TIMEOUT, self.store.put(key, entry, lifetime)).await,
        }
    }

    fn journals(&self) -> Option<&dyn Journals> {
        Some(self)
    }

    async fn remove(&self, _: &StorageKey, _: Token) -> Result<Option<Entry>, StoreError> {
        self.roll_back().await;
        Ok(None)
    }
}

#[async_trait]
impl<DB: SqlDatabase> Journals for OpenTransaction<DB> {
    /// While the transaction is open, `new` is the journal of an unknown outcome, and commits it.
    async fn swap(
        &self,
        key: &StorageKey,
        expected: EntryVersion,
        new: Option<Entry>,
        lifetime: Duration,
    ) -> store::Result<Swap> {
        if let Some(journal) = &new
            && let Ok(transaction) = self.take()
        {
            match transaction
                .commit_with_journal(&self.store, key, expected, journal)
                .await
            {
                Ok(swap) => return Ok(swap),
                Err(error) => {
                    tracing::error!(
                        %key,
                        %error,
                        "a request may have had an effect on another service, but its database \
                         transaction was probably not committed, so its retries are rejected: \
                         check both, and call `operator().decide`"
                    );
                }
            }
        }
        within(TIMEOUT, self.store.swap(key, expected, new, lifetime)).await
    }

    async fn list(
        &self,
        after: ListPosition,
        limit: usize,
    ) -> store::Result<Vec<(StorageKey, JournalEntry)>> {
        within(TIMEOUT, self.store.list(after, limit)).await
    }

    async fn list_due(
        &self,
        workflow: &str,
        after: ListPosition,
        limit: usize,
    ) -> store::Result<Vec<ListPosition>> {
        within(TIMEOUT, self.store.list_due(workflow, after, limit)).await
    }

    async fn count(&self, set: JournalSet) -> store::Result<usize> {
        within(TIMEOUT, self.store.count(set)).await
    }

    fn namespace(&self) -> &str {
        self.store.namespace()
    }

    fn sql_store(&self) -> Option<&dyn Any> {
        self.store.sql_store()
    }
}

#[async_trait]
impl<DB: SqlDatabase> TransactionStore for OpenTransaction<DB> {
    fn configure(&self, options: TransactionOptions) {
        *self.options.lock() = options;
    }

    async fn begin(&self) -> Result<(), StoreError> {
        let isolation = self.options.lock().isolation;
        self.lend(HandlerTransaction::begin(&self.store, isolation).await?);
        Ok(())
    }

    async fn commit(&self) -> Result<(), StoreError> {
        self.take()?.commit(COMMIT_TIMEOUT).await
    }

    async fn roll_back(&self) {
        if let Ok(transaction) = self.take() {
            transaction.roll_back().await;
        }
    }
}

/// Fails if the handler has left a savepoint open. Otherwise `sqlx` would commit only the
/// savepoint, not the transaction.
fn check_savepoints<DB: SqlDatabase>(connection: &DB::Connection) -> Result<(), StoreError> {
    if depth::<DB>(connection) == 1 {
        return Ok(());
    }
    Err(StoreError::rolled_back(
        "the transaction of a handler cannot be committed, because one of its savepoints is still \
         open, has failed or was cancelled: commit or drop each savepoint, and return an error if \
         `savepoint` fails",
    ))
}

/// The error if a commit fails or times out.
fn not_committed(error: impl Into<StoreError>) -> StoreError {
    use SqlErrorKind::{Busy, Conflict, NoFreeConnection, Outage};
    let error = error.into();
    let Some(source) = source(&error) else {
        return StoreError::rolled_back(error.to_string()).with_source_of(error);
    };
    let code = source.as_database_error().and_then(DatabaseError::code);
    let reason = reason(source);
    match SqlErrorKind::of(source) {
        Conflict => return error,
        Outage | NoFreeConnection | Busy => StoreError::unavailable(reason),
        // The messages of `CHECK_OPEN`.
        _ if reason.contains("transaction has ended") || reason.contains("no such savepoint") => {
            StoreError::rolled_back(ENDED_EARLY)
        }
        _ if code.as_deref() == Some("25P02") => StoreError::rolled_back(format!(
            "{reason}. If a statement fails outside of a savepoint, the handler must return an \
             error"
        )),
        // A deferred constraint or trigger of the application can fail in any way.
        _ => StoreError::rolled_back(reason),
    }
    .with_source_of(error)
}

/// Rolls back a transaction and all its savepoints. `sqlx` alone would roll back only the last
/// savepoint, and the next request would get a connection with an open transaction.
async fn roll_back<DB: SqlDatabase>(transaction: Transaction<'static, DB>) {
    let mut transaction = guard(transaction, close::<DB>);
    let rolled_back = async {
        if DB::DIALECT == Dialect::Sqlite {
            // Does not use the rollback of `sqlx`. If such a rollback is cancelled, `sqlx` can skip
            // the next rollback on the same connection, even if it belongs to another transaction.
            let rolled_back = DB::run(&mut transaction, "ROLLBACK".into_sql_str());
            return rolled_back.await.map(|_| 1);
        }
        while transaction.is_in_transaction() {
            DB::TransactionManager::rollback(&mut transaction).await?;
        }
        // If the handler has not finished a `COPY`, the server sends one reply too many. Then each
        // later command would get the reply to the command before it. This query detects that.
        DB::number(&mut transaction, &"SELECT 1::bigint".into_sql_str(), &[]).await
    };
    if let Ok(1) = within(TIMEOUT, rolled_back).await {
        drop(ScopeGuard::into_inner(transaction));
    }
}

/// Ends a transaction in which nothing was written. With PostgreSQL, the pool rolls it back in the
/// background. With SQLite, this function waits for the rollback, because other writers need the
/// file.
pub(crate) async fn abandon<DB: SqlDatabase>(transaction: Transaction<'static, DB>) {
    if DB::DIALECT == Dialect::Sqlite {
        roll_back(transaction).await;
    }
}
