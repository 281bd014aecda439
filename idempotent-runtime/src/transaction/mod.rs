//! Commits the claim, the handler's writes and the recorded response atomically.
//!
//! ```text
//! BEGIN ──► claim ──► the handler writes through its Tx ──success──► record ──► COMMIT ──► response
//!             │                                          └──failure, panic──► ROLLBACK
//!             └──busy, or there is a record──► ROLLBACK
//! ```

#[cfg(feature = "_sql")]
mod commit;
#[cfg(feature = "_sea-orm")]
#[cfg_attr(
    docsrs,
    doc(cfg(any(feature = "sea-orm-postgres", feature = "sea-orm-sqlite")))
)]
mod orm;
#[cfg(feature = "_sql")]
#[cfg_attr(docsrs, doc(cfg(any(feature = "postgres", feature = "sqlite"))))]
mod tx;

use async_trait::async_trait;

#[cfg(feature = "messages")]
pub(crate) use self::commit::abandon;
#[cfg(feature = "_sql")]
pub(crate) use self::commit::{HandlerTransaction, OpenTransaction};
#[cfg(feature = "_sea-orm")]
#[cfg_attr(
    docsrs,
    doc(cfg(any(feature = "sea-orm-postgres", feature = "sea-orm-sqlite")))
)]
pub use self::orm::{SeaOrmSavepoint, SeaOrmTx};
#[cfg(feature = "_sql")]
#[doc(hidden)]
pub use self::tx::EndedByHand;
#[cfg(feature = "_sql")]
#[cfg_attr(docsrs, doc(cfg(any(feature = "postgres", feature = "sqlite"))))]
pub use self::tx::{Tx, TxReceiver};
use crate::{error::StoreError, settings::IsolationLevel, store::Store};

/// The options of `#[idempotent(transaction)]` that concern the database.
#[derive(Debug, Default, Clone, Copy)]
#[cfg_attr(
    not(feature = "_sql"),
    expect(dead_code, reason = "only SQL has transactions")
)]
pub(crate) struct TransactionOptions {
    pub(crate) isolation: Option<IsolationLevel>,
    pub(crate) changes_role: bool,
}

/// The transaction of one request. The engine uses it like a store: the claim begins the
/// transaction, the record commits it, and the removal of the claim rolls it back.
///
/// After an error of the kind [`Unavailable`](crate::store::StoreErrorKind::Unavailable), the
/// transaction may have been committed. After any other error, it was not committed. After
/// [`Busy`](crate::store::StoreErrorKind::Busy), a retry can succeed.
#[async_trait]
pub(crate) trait TransactionStore: Store {
    /// Takes the options of the handler, before the transaction begins.
    fn configure(&self, options: TransactionOptions);

    /// Begins the transaction of a request without a key.
    async fn begin(&self) -> Result<(), StoreError>;

    /// Commits the transaction of a request without a key. If the request has a key, `put` stores
    /// its record and commits.
    async fn commit(&self) -> Result<(), StoreError>;

    async fn roll_back(&self);
}
