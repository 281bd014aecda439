//! Stores keep, for each idempotency key, whether a request is running or has succeeded.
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
//! an entry if this entry may replace the stored one. [`remove`](Store::remove) removes a claim.
//! The functions of the module [`claim_rules`] use `put` and `remove` for the steps in the picture:
//! claim, renew, complete and release.
//!
//! # Your cache and your lock
//!
//! A service can use the cache that it already has as a store. See [`Cache`] and [`LockedStore`].
//!
//! # A store of your own
//!
//! Implement the three methods, and test your store with `testing::contract` (feature `testing`).
//! This store keeps its entries in a map:
//!
//! ```
//! use std::{collections::HashMap, sync::{Mutex, PoisonError}, time::{Duration, Instant}};
//! use async_trait::async_trait;
//! use idempotent_runtime::store::{Entry, Put, StorageKey, Store, StoreError, Token};
//!
//! #[derive(Default)]
//! struct MapStore(Mutex<HashMap<StorageKey, Stored>>);
//!
//! struct Stored { entry: Entry, written: Instant, lifetime: Duration }
//!
//! impl Stored {
//!     /// `None` if the entry has expired.
//!     fn read(&self) -> Option<Entry> {
//!         let mut entry = self.entry.clone();
//!         if let Entry::Claim(claim) = &mut entry {
//!             claim.lease = claim.lease.saturating_sub(self.written.elapsed());
//!         }
//!         (self.written.elapsed() < self.lifetime).then_some(entry)
//!     }
//! }
//!
//! #[async_trait]
//! impl Store for MapStore {
//!     async fn get(&self, key: &StorageKey) -> Result<Option<Entry>, StoreError> {
//!         let entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
//!         Ok(entries.get(key).and_then(Stored::read))
//!     }
//!
//!     async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> Result<Put, StoreError> {
//!         let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
//!         let stored = entries.get(key).and_then(Stored::read);
//!         match stored {
//!             Some(stored) if !entry.may_replace(&stored) => Ok(Put::Refused { stored }),
//!             stored => {
//!                 entries.insert(*key, Stored { entry, written: Instant::now(), lifetime });
//!                 Ok(Put::Written { replaced: stored.map(|claim| claim.token()) })
//!             }
//!         }
//!     }
//!
//!     async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>, StoreError> {
//!         let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
//!         let stored = entries.get(key).and_then(Stored::read);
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

#[cfg(feature = "redis")]
mod redis;
mod cache_and_lock;
#[cfg(feature = "_sql")]
pub(crate) mod sql;
mod memory;
mod format;
pub mod claim_rules;

use std::{any::Any, future::pending, sync::Arc, time::Duration};

use async_trait::async_trait;

#[cfg(feature = "redis")]
pub use self::redis::{RedisCache, RedisLock, RedisStore};
#[cfg(feature = "postgres")]
pub use self::sql::PostgresStore;
#[cfg(feature = "sqlite")]
pub use self::sql::SqliteStore;
#[cfg(feature = "_sql")]
pub use self::sql::{SqlDatabase, SqlStore, Table};
pub use self::{
    cache_and_lock::{Cache, LockedStore},
    memory::{MemoryStore, WhenFull},
};
pub use crate::{
    error::{StoreError, StoreErrorKind},
    fingerprint::Fingerprint,
    record::{Record, Token},
    storage_key::StorageKey,
};

/// The result of a store's method.
pub type Result<T> = std::result::Result<T, StoreError>;

/// Keeps one [`Entry`] under each key.
///
/// The engine may drop the future of `put` or `remove` before it ends. The store may still carry
/// out that command later, but it should not do so after a newer command with the same token.
/// Otherwise a claim could come back after its release.
#[async_trait]
pub trait Store: Any + Send + Sync {
    /// Returns the entry under `key`, unless it has expired.
    async fn get(&self, key: &StorageKey) -> Result<Option<Entry>>;

    /// Writes `entry` if nothing is stored under `key`, or if `entry` [may
    /// replace](Entry::may_replace) the stored one. The comparison and the write are one atomic
    /// step.
    ///
    /// The entry is removed after `lifetime`. The store measures this time with its own clock.
    async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> Result<Put>;

    /// Removes the entry under `key` if it is a claim with this token. Returns the entry that was
    /// stored, whether it was removed or not.
    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>>;

    /// Replaces the entry under `key` by `new` if both have the same token. Otherwise changes
    /// nothing and returns false. This method is optional, and only needed to
    /// [resolve](crate::IdempotencyRuntime::resolve) and
    /// [forget](crate::IdempotencyRuntime::forget) requests.
    async fn swap(&self, key: &StorageKey, new: Entry, lifetime: Duration) -> Result<bool> {
        drop((key, new, lifetime));
        Err(StoreError::unsupported(
            "this store cannot change records: implement `Store::swap`",
        ))
    }

    /// Waits until the entry under `key` has changed. This method is optional. Without it, a
    /// duplicate waits longer, until the engine asks the store again.
    async fn changed(&self, key: &StorageKey) {
        let _ = key;
        pending::<()>().await;
    }

    /// Checks whether the store works again after a failure. A store with a network connection
    /// opens a new connection here, because the old connection may be dead. This must take less
    /// than a second.
    async fn probe(&self) -> Result<()> {
        Ok(())
    }

    /// Removes some of the expired entries, and returns their number. The engine calls this method
    /// every minute, and again after 100 ms if it has removed 100 entries or more. Several
    /// processes may call it at the same time.
    async fn purge(&self) -> Result<u64> {
        Ok(0)
    }

    /// True if the entries are in the memory of this process. Such a store always answers, and its
    /// claims need no renewal because they disappear together with the process.
    fn is_in_process(&self) -> bool {
        false
    }

    /// How long one command may take while the store is healthy. The engine waits for this time or
    /// for [`Settings::store_timeout`](crate::Settings::store_timeout), whichever is longer.
    fn timeout(&self) -> Duration {
        Duration::ZERO
    }

    /// The SQL store in which the transactions of handlers and steps run. A store that wraps
    /// another store forwards this method. Other stores keep the default.
    fn sql_store(&self) -> Option<&dyn Any> {
        None
    }
}

/// Lets a service choose its store at run time, as an `Arc<dyn Store>`.
#[async_trait]
impl<S: Store + ?Sized> Store for Arc<S> {
    async fn get(&self, key: &StorageKey) -> Result<Option<Entry>> {
        (**self).get(key).await
    }

    async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> Result<Put> {
        (**self).put(key, entry, lifetime).await
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>> {
        (**self).remove(key, token).await
    }

    async fn swap(&self, key: &StorageKey, new: Entry, lifetime: Duration) -> Result<bool> {
        (**self).swap(key, new, lifetime).await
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

    fn sql_store(&self) -> Option<&dyn Any> {
        (**self).sql_store()
    }
}

/// What is stored under a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Entry {
    /// A request with this key is running.
    Claim(Claim),
    /// A request with this key has succeeded.
    Record {
        /// The token of the request that has written the record.
        token: Token,
        /// The stored response.
        record: Arc<Record>,
    },
}

impl Entry {
    /// True if `put` may replace the `stored` entry by this one. Nothing replaces a record, so the
    /// first success wins. A record replaces every claim. A claim replaces only a claim with the
    /// same token.
    //
    // Three scripts repeat this rule: `put.lua`, and the `put.sql` of each database. Change all of
    // them together.
    #[must_use]
    pub fn may_replace(&self, stored: &Self) -> bool {
        match (self, stored) {
            (_, Self::Record { .. }) => false,
            (Self::Record { .. }, Self::Claim(_)) => true,
            (Self::Claim(new), Self::Claim(stored)) => new.token == stored.token,
        }
    }

    /// The token of the request that has written this entry.
    #[must_use]
    pub fn token(&self) -> Token {
        match self {
            Self::Claim(claim) => claim.token,
            Self::Record { token, .. } => *token,
        }
    }

    pub(crate) fn fingerprint(&self) -> &Fingerprint {
        match self {
            Self::Claim(claim) => &claim.fingerprint,
            Self::Record { record, .. } => &record.fingerprint,
        }
    }
}

/// The exclusive right of one request to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    /// A unique number, by which the request recognizes its own claim.
    pub token: Token,
    /// The digest of the request. Another request with the same key but a different digest is
    /// refused, even while the first request still runs.
    pub fingerprint: Fingerprint,
    /// How long the claim is valid unless it is renewed. In a claim that a store returns, this is
    /// the remaining time, or zero if the lease has expired.
    pub lease: Duration,
}

/// The answer to [`Store::put`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Put {
    /// The entry was written.
    Written {
        /// The token of the claim that the new entry has replaced. `None` if the key was free.
        replaced: Option<Token>,
    },
    /// Nothing was written, because the new entry may not replace the stored one.
    Refused {
        /// The stored entry.
        stored: Entry,
    },
    /// Nothing was written, and the stored entry cannot be read. Another request is writing this
    /// key at the moment, or has claimed the key in a transaction that is still open.
    Locked,
}
