//! A store remembers, for each idempotency key, whether a request is running or has succeeded.
//!
//! A running request has a *claim*, which is valid for the time of its *lease*. When the request
//! succeeds, a *record* with its response replaces the claim:
//!
//! ```text
//!              claim                  complete
//!   nothing ──────────► claim ──────────────────► record ──► nothing
//!      ▲                 │ ▲ │                    (when its retention has expired)
//!      └─────────────────┘ └─┘
//!      release, or the     renew
//!      lease has expired
//! ```
//!
//! A store must have three methods. [`get`](Store::get) reads an entry. [`put`](Store::put) writes
//! an entry if the key is free, or if the new entry may replace the stored one.
//! [`remove`](Store::remove) removes a claim. These are enough for all transitions in the diagram.
//! The other methods have defaults.
//!
//! The stores of this crate, except [`LockedStore`], also keep *journals* (the saved progress of
//! workflows). Workflows and the decisions of operators need a store with journals. The contract
//! for journals is not stable yet, so a custom store has no journals, and never gets an
//! [`Entry::Journal`].
//!
//! To wrap a store, for example for metrics, see [`Store::inner`]. To encrypt its entries, see the
//! [guide](crate::guide::encryption).
//!
//! # Your cache and your lock
//!
//! A service can use the cache that it already has as a store. See [`Cache`] and [`LockedStore`].
//!
//! # Custom stores
//!
//! Implement the three methods, and test your store with `testing::contract` (feature `testing`).
//! Keep an entry as the bytes of [`Entry::to_bytes`], so that no field is lost. This store keeps
//! them in a map:
//!
//! ```
//! use idempotent_runtime::store::{Entry, StorageKey, StoreError};
//! use std::{
//!     collections::HashMap,
//!     sync::Mutex,
//!     time::{Duration, Instant},
//! };
//!
//! #[derive(Default)]
//! struct MapStore(Mutex<HashMap<StorageKey, Stored>>);
//!
//! struct Stored {
//!     bytes: Vec<u8>,
//!     written: Instant,
//!     lifetime: Duration,
//! }
//!
//! /// Returns `None` if the entry has expired.
//! fn read(stored: Option<&Stored>) -> Result<Option<Entry>, StoreError> {
//!     let Some(stored) = stored else {
//!         return Ok(None);
//!     };
//!     let time_left = stored.lifetime.saturating_sub(stored.written.elapsed());
//!     if time_left.is_zero() {
//!         return Ok(None);
//!     }
//!     Entry::from_bytes(stored.bytes.clone(), time_left).map(Some)
//! }
//! ```
//!
//! `put` and `remove` read the stored entry before they change it. If another request could write
//! in between, two requests could claim one key. So each method holds the lock throughout:
//!
//! ```
//! # use idempotent_runtime::store::{Entry, StorageKey, StoreError};
//! # use std::{
//! #     collections::HashMap,
//! #     sync::Mutex,
//! #     time::{Duration, Instant},
//! # };
//! # #[derive(Default)]
//! # struct MapStore(Mutex<HashMap<StorageKey, Stored>>);
//! # struct Stored {
//! #     bytes: Vec<u8>,
//! #     written: Instant,
//! #     lifetime: Duration,
//! # }
//! # /// Returns `None` if the entry has expired.
//! # fn read(stored: Option<&Stored>) -> Result<Option<Entry>, StoreError> {
//! #     let Some(stored) = stored else {
//! #         return Ok(None);
//! #     };
//! #     let time_left = stored.lifetime.saturating_sub(stored.written.elapsed());
//! #     if time_left.is_zero() {
//! #         return Ok(None);
//! #     }
//! #     Entry::from_bytes(stored.bytes.clone(), time_left).map(Some)
//! # }
//! # use idempotent_runtime::store::{Put, Store, Token};
//! # use std::sync::PoisonError;
//! #[idempotent_runtime::async_trait]
//! impl Store for MapStore {
//!     async fn get(&self, key: &StorageKey) -> Result<Option<Entry>, StoreError> {
//!         let entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
//!         read(entries.get(key))
//!     }
//!
//!     async fn put(
//!         &self,
//!         key: &StorageKey,
//!         entry: Entry,
//!         lifetime: Duration,
//!     ) -> Result<Put, StoreError> {
//!         let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
//!         let stored = read(entries.get(key))?;
//!         match stored {
//!             Some(stored) if !entry.may_replace(&stored) => Ok(Put::Rejected { stored }),
//!             stored => {
//!                 let new = Stored {
//!                     bytes: entry.to_bytes().into(),
//!                     written: Instant::now(),
//!                     lifetime,
//!                 };
//!                 entries.insert(*key, new);
//!                 let replaced = stored.map(|claim| claim.token());
//!                 Ok(Put::Written { replaced })
//!             }
//!         }
//!     }
//!
//!     async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>, StoreError> {
//!         let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
//!         let stored = read(entries.get(key))?;
//!         if matches!(&stored, Some(Entry::Claim(claim)) if claim.token == token) {
//!             entries.remove(key);
//!         }
//!         Ok(stored)
//!     }
//! }
//! # #[cfg(feature = "testing")]
//! # #[tokio::main]
//! # async fn main() { idempotent_runtime::testing::contract(async || MapStore::default()).await; }
//! # #[cfg(not(feature = "testing"))]
//! # fn main() { drop(MapStore::default()); }
//! ```
//!
//! `testing::contract` also checks these rules, which are easy to miss:
//!
//! * `put` and `remove` never wait until another request has ended. Their futures may be dropped at
//!   any point, and leave no lock behind.
//! * The clock of the store decides when an entry expires. The clocks of the replicas may differ.
//! * A store returns an entry byte for byte as it was written. If the stored bytes cannot be read,
//!   the store returns an [unreadable](StoreErrorKind::Unreadable) error. It never reports such a
//!   key as free, because the request would run again.

mod circuit_breaker;
mod stall;
#[cfg(feature = "_sql")]
mod transaction_store;
mod encrypting_store;
#[cfg(feature = "encryption")]
mod encryption;
#[cfg(not(feature = "encryption"))]
mod no_encryption;
#[cfg(feature = "redis")]
mod redis;
mod cache_and_lock;
#[cfg(feature = "_sql")]
#[cfg_attr(docsrs, doc(cfg(any(feature = "postgres", feature = "sqlite"))))]
pub(crate) mod sql;
mod memory;
#[doc(hidden)]
pub mod unstable;
pub(crate) mod format;
pub(crate) mod scan;
pub(crate) mod claim_rules;
#[cfg_attr(not(feature = "operator"), expect(dead_code, reason = "operators"))]
pub(crate) mod journal_entry;
pub(crate) mod command_timeout;

use std::{any::Any, future::pending, sync::Arc, time::Duration};

use async_trait::async_trait;

#[cfg(feature = "postgres")]
pub(crate) use self::circuit_breaker::CommandKind;
#[cfg(feature = "encryption")]
pub use self::encryption::{Encryption, EncryptionKey};
#[cfg(not(feature = "encryption"))]
pub(crate) use self::no_encryption::Encryption;
#[cfg(feature = "redis")]
pub use self::redis::{RedisCache, RedisLock, RedisOptions, RedisStore};
#[cfg(feature = "postgres")]
pub use self::sql::PostgresStore;
#[cfg(feature = "_sql")]
#[cfg_attr(docsrs, doc(cfg(any(feature = "postgres", feature = "sqlite"))))]
pub use self::sql::SqlStore;
#[cfg(feature = "sqlite")]
pub use self::sql::SqliteStore;
#[cfg(feature = "_sql")]
pub(crate) use self::transaction_store::TransactionStore;
pub use self::{
    cache_and_lock::{Cache, LockedStore},
    memory::{MemoryStore, WhenFull},
};
#[cfg_attr(not(feature = "workflow"), expect(unused, reason = "workflows"))]
pub(crate) use self::{
    circuit_breaker::CircuitBreaker,
    encrypting_store::EncryptingStore,
    journal_entry::{
        JournalEntry, JournalList, JournalState, JournalStats, ListPosition, Schedule,
        report_unlisted,
    },
    scan::{AgeRange, Scan, ScanSchedule},
    unstable::{EntryVersion, Journals, Swap},
};
#[cfg(feature = "_sql")]
#[cfg_attr(docsrs, doc(cfg(any(feature = "postgres", feature = "sqlite"))))]
pub use crate::database::{Migration, SqlDatabase, Table};
pub(crate) use crate::{clock::UnixMillis, key::CallerId};
pub use crate::{
    error::{StoreError, StoreErrorKind},
    key::{Fingerprint, StorageKey},
    record::{Record, RecordedOutcome, RecordedResponse, Token},
};

/// The result of a store's method.
pub type Result<T> = std::result::Result<T, StoreError>;

/// Keeps one [`Entry`] under each key.
///
/// The engine may drop the future of `put` or `remove` before it ends. The store may still execute
/// that command later, but it should not do so after a newer command with the same token. Otherwise
/// a claim could come back after its release.
///
/// # Errors
///
/// A method returns a [`StoreError`] if the store fails or an entry is unreadable. A failed write
/// may still have been applied. Never report a failure as a free key: the request would run again.
#[async_trait]
pub trait Store: Any + Send + Sync {
    /// Returns the entry under `key`, unless it has expired.
    async fn get(&self, key: &StorageKey) -> Result<Option<Entry>>;

    /// Writes `entry` if nothing is stored under `key`, or if `entry` [may
    /// replace](Entry::may_replace) the stored one. The comparison and the write are one atomic
    /// step.
    ///
    /// The entry is removed after `lifetime`. The store measures this time with its own clock. The
    /// lifetime of a claim is its lease. If a renewal would make the claim expire sooner, the store
    /// may keep the later expiry. An open journal never expires, and comes with the lifetime
    /// `Duration::MAX`.
    async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> Result<Put>;

    /// Removes the entry under `key` if it is a claim with this token. Returns the entry that was
    /// stored, whether it was removed or not.
    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>>;

    /// Returns the store that this one wraps. Default: `None`.
    ///
    /// A wrapper implements the three required methods and this one. The defaults of all other
    /// methods then call the inner store, and workflows and transactions use it too. Without this
    /// method, the runtime has no workflows and no transactions, and never purges or probes the
    /// inner store.
    ///
    /// These commands go directly to the inner store, so the wrapper does not see them:
    ///
    /// * the renewal of a claim, unless the wrapper implements [`put_renewal`](Self::put_renewal)
    /// * the claim and the record of a handler with the option `transaction`
    /// * the renewals and the record of a handler with the option `own_transaction`
    /// * the steps of a workflow, the record that ends it, and the lists of journals
    /// * all changes by an operator
    ///
    /// Because these commands bypass it, a wrapper must pass each key and each entry on unchanged.
    /// It sees entries in their stored form, so with [encryption](crate::guide::encryption) each
    /// record appears to have the status 200.
    ///
    /// Await the inner store in the calling task, not in a spawned task. The inner store talks to
    /// the runtime through task-local values, which a spawned task does not have. Without them, the
    /// runtime can mistake a slow probe or a queue of large records for an outage.
    ///
    /// ```
    /// use idempotent_runtime::store::{Entry, Put, Result, StorageKey, Store, Token};
    /// use std::time::{Duration, Instant};
    ///
    /// struct Timed<S>(S);
    ///
    /// #[idempotent_runtime::async_trait]
    /// impl<S: Store> Store for Timed<S> {
    ///     async fn get(&self, key: &StorageKey) -> Result<Option<Entry>> {
    ///         self.0.get(key).await
    ///     }
    ///
    ///     async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> Result<Put> {
    ///         let start = Instant::now();
    ///         let put = self.0.put(key, entry, lifetime).await;
    ///         metrics::histogram!("store.put").record(start.elapsed());
    ///         put
    ///     }
    ///
    ///     async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>> {
    ///         self.0.remove(key, token).await
    ///     }
    ///
    ///     fn inner(&self) -> Option<&dyn Store> {
    ///         Some(&self.0)
    ///     }
    /// }
    /// # assert!(Timed(idempotent_runtime::MemoryStore::new()).is_in_process());
    /// ```
    fn inner(&self) -> Option<&dyn Store> {
        None
    }

    /// Puts the claim of a request whose handler is already running. This method must behave like
    /// [`put`](Self::put), which it calls by default if there is no [inner](Self::inner) store. The
    /// key may be free, for example because the handler has failed open.
    ///
    /// If your store queues its writes, send renewals before the claims of new keys. Otherwise a
    /// flood of new keys could let the lease of a running request expire.
    async fn put_renewal(&self, key: &StorageKey, claim: Claim) -> Result<Put> {
        match self.inner() {
            Some(inner) => inner.put_renewal(key, claim).await,
            None => self.put(key, Entry::Claim(claim), claim.lease).await,
        }
    }

    /// Like [`get`](Self::get), for a read that may wait for a batch, and that usually finds an entry.
    /// This method is [unstable].
    #[doc(hidden)]
    async fn get_for_worker(&self, key: &StorageKey) -> Result<Option<Entry>> {
        self.get(key).await
    }

    /// Returns the journals of this store. This method is [unstable].
    #[doc(hidden)]
    fn journals(&self) -> Option<&dyn Journals> {
        self.inner()?.journals()
    }

    /// Waits until the entry under `key` has changed. This method is optional. Without it, a
    /// duplicate waits longer, until the engine polls the store.
    async fn changed(&self, key: &StorageKey) {
        match self.inner() {
            Some(inner) => inner.changed(key).await,
            None => pending().await,
        }
    }

    /// Checks after a failed command whether the store is down. A store with a network connection
    /// opens a new connection here, because the old connection may be dead. The caller sets the
    /// timeout.
    ///
    /// By default, the probe succeeds. So **a custom store without this method never fails open**:
    /// while its commands fail, requests get a 503.
    ///
    /// # Errors
    ///
    /// The error decides whether handlers may fail open:
    ///
    /// * [`unavailable`](StoreError::unavailable): the store cannot be reached, because the
    ///   connection is refused, there is no route, or the host is unknown. The store counts as
    ///   down.
    /// * [`no_answer`](StoreError::no_answer): a timeout, a closed connection or a temporary DNS
    ///   failure. The store is down if this lasts for the grace period.
    /// * [`busy`](StoreError::busy): any other failure, such as too many connections, a wrong
    ///   password, or a server that is starting or is a replica. A store that answers is not down.
    async fn probe(&self) -> Result<()> {
        match self.inner() {
            Some(inner) => inner.probe().await,
            None => Ok(()),
        }
    }

    /// Removes some of the expired entries, and returns their number. The engine calls this method
    /// every minute, and again after 100 ms if it has removed 100 entries or more. While the
    /// service is idle, only a store [in this process](Self::is_in_process) is purged. Several
    /// processes may call this method at the same time.
    async fn purge(&self) -> Result<u64> {
        match self.inner() {
            Some(inner) => inner.purge().await,
            None => Ok(0),
        }
    }

    /// Returns `true` if the entries are in the memory of this process. Such a store always
    /// answers, and its claims need no renewal because they disappear together with the process.
    fn is_in_process(&self) -> bool {
        self.inner().is_some_and(Store::is_in_process)
    }

    /// Returns the time that one command can need on a healthy store.
    /// [`Settings::store_timeout`](crate::Settings::store_timeout) must not be shorter than this
    /// time. If the default of that setting is shorter, the runtime raises it.
    fn timeout(&self) -> Duration {
        self.inner().map_or(Duration::ZERO, Store::timeout)
    }

    /// Returns an error message if the store is set up so that it cannot protect requests, and logs
    /// a warning if that is only possible. The runtime calls this once, when it is built. This
    /// method is [unstable].
    #[doc(hidden)]
    fn check_setup(&self) -> Option<String> {
        self.inner()?.check_setup()
    }
}

/// Like [`Store::journals`], for a command that needs them.
pub(crate) fn journals_of(store: &(impl Store + ?Sized)) -> Result<&dyn Journals> {
    store.journals().ok_or_else(|| {
        StoreError::unsupported(
            "the store has no journals: use `PostgresStore` or `SqliteStore`. A store that wraps \
             one must implement `Store::inner`",
        )
    })
}

/// Like [`Journals::namespace`]. Empty for a store without journals.
pub(crate) fn namespace_of(store: &dyn Store) -> &str {
    store.journals().map_or("", Journals::namespace)
}

/// Lets a service choose its store at run time, as an `Arc<dyn Store>`.
#[async_trait]
impl<S: Store + ?Sized> Store for Arc<S> {
    async fn get(&self, key: &StorageKey) -> Result<Option<Entry>> {
        (**self).get(key).await
    }

    async fn get_for_worker(&self, key: &StorageKey) -> Result<Option<Entry>> {
        (**self).get_for_worker(key).await
    }

    async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> Result<Put> {
        (**self).put(key, entry, lifetime).await
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>> {
        (**self).remove(key, token).await
    }

    fn inner(&self) -> Option<&dyn Store> {
        (**self).inner()
    }

    async fn put_renewal(&self, key: &StorageKey, claim: Claim) -> Result<Put> {
        (**self).put_renewal(key, claim).await
    }

    fn journals(&self) -> Option<&dyn Journals> {
        (**self).journals()
    }

    async fn changed(&self, key: &StorageKey) {
        (**self).changed(key).await;
    }

    async fn probe(&self) -> Result<()> {
        (**self).probe().await
    }

    async fn purge(&self) -> Result<u64> {
        (**self).purge().await
    }

    fn is_in_process(&self) -> bool {
        (**self).is_in_process()
    }

    fn timeout(&self) -> Duration {
        (**self).timeout()
    }

    fn check_setup(&self) -> Option<String> {
        (**self).check_setup()
    }
}

/// The value that is stored under a key.
///
/// This enum is exhaustive, because a store must handle every kind of entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Entry {
    /// A request with this key is running.
    Claim(Claim),
    /// A request with this key has begun a workflow. The content is not a stable API.
    Journal(Box<JournalEntry>),
    /// A request with this key has succeeded.
    Record {
        /// The token of the request that has written the record.
        token: Token,
        /// The stored response.
        record: Arc<Record>,
    },
}

impl Entry {
    /// Returns `true` if `put` may replace the `stored` entry by this one. Nothing replaces a
    /// record, so the first success wins. A record replaces every claim. A claim replaces only a
    /// claim with the same token. `put` writes a journal only under a free key, and never replaces
    /// one.
    //
    // `put.lua` and the `put.sql` of each database repeat this rule, and `sql/batch_statement.rs` repeats its
    // usual case. Change all of them together.
    #[must_use]
    pub fn may_replace(&self, stored: &Self) -> bool {
        match (self, stored) {
            (_, Self::Record { .. } | Self::Journal(_)) | (Self::Journal(_), _) => false,
            (Self::Record { .. }, Self::Claim(_)) => true,
            (Self::Claim(new), Self::Claim(stored)) => new.token == stored.token,
        }
    }

    /// Returns the token of the request that wrote this entry, or the version of a journal.
    #[must_use]
    pub fn token(&self) -> Token {
        match self {
            Self::Claim(claim) => claim.token,
            Self::Journal(journal) => journal.version,
            Self::Record { token, .. } => *token,
        }
    }

    /// Returns the value that [`Journals::swap`] compares. This method is [unstable].
    #[doc(hidden)]
    #[must_use]
    pub fn version(&self) -> EntryVersion {
        match self {
            Self::Claim(claim) => EntryVersion::Claim { token: claim.token },
            Self::Journal(journal) => EntryVersion::Journal {
                version: journal.version,
            },
            Self::Record { token, .. } => EntryVersion::Record { token: *token },
        }
    }

    /// The extra time that the store gets for this entry, because a large one takes longer to send.
    pub(crate) fn transfer_time(&self) -> Duration {
        /// The slowest supported network to a store: 80 Mbit/s.
        const BYTES_PER_MILLISECOND: u64 = 10_000;
        Duration::from_millis(self.size() as u64 / BYTES_PER_MILLISECOND)
    }

    /// The size of the journal's content or of the response, in bytes.
    fn size(&self) -> usize {
        match self {
            Self::Claim(_) => 0,
            Self::Journal(journal) => journal.content.len(),
            Self::Record { record, .. } => record.response_bytes(),
        }
    }

    pub(crate) fn fingerprint(&self) -> &Fingerprint {
        match self {
            Self::Claim(claim) => &claim.fingerprint,
            Self::Journal(journal) => &journal.fingerprint,
            Self::Record { record, .. } => &record.fingerprint,
        }
    }
}

/// The exclusive right of one request to run.
///
/// The struct is exhaustive, because a store must keep every field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    /// A unique number, by which the request recognizes its own claim.
    pub token: Token,
    /// The digest of the request. The same key with a different payload is
    /// rejected, even while the first request still runs. With encryption, this is a constant.
    pub fingerprint: Fingerprint,
    /// How long the claim is valid unless it is renewed. In a claim that a store returns, this is
    /// the remaining time. Zero means that the claim has outlived its lease, which happens only in
    /// a SQL store, after a handler has committed the library's transaction itself.
    pub lease: Duration,
}

/// The result of [`Store::put`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Put {
    /// The entry was written.
    Written {
        /// The token of the claim that the new entry has replaced. `None` if the key was free.
        ///
        /// If a claim replaces the expired claim of another request, the store may return that
        /// token, as the SQL stores do. The runtime then reports that a handler runs again.
        replaced: Option<Token>,
    },
    /// Nothing was written, because the new entry may not replace the stored one.
    Rejected {
        /// The stored entry.
        stored: Entry,
    },
    /// Nothing was written, and the stored entry cannot be read. Another request is writing this
    /// key at the moment, or a transaction that is still open has written it.
    Locked,
}
