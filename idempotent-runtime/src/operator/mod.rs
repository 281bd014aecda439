//! For operators and reconciliation jobs: see unfinished requests, and decide them.
//!
//! * [`IdempotencyRuntime::journals`] lists open journals.
//! * [`IdempotencyRuntime::journal_stats`] counts them.
//! * [`IdempotencyRuntime::journal`] reads one journal.
//! * [`IdempotencyRuntime::decide`] applies a [`Decision`] to it.
//! * [`IdempotencyRuntime::find`] and [`find_by_id`](IdempotencyRuntime::find_by_id) return the
//!   state of a key.
//! * [`IdempotencyRuntime::forget`] and [`forget_by_id`](IdempotencyRuntime::forget_by_id) let a
//!   finished request run again.
//!
//! The id of a request is its [`StorageKey`]. Log lines show it in the field `key`.
//!
//! **Read the journal first, then ask the provider, then decide.** A decision needs the version
//! that you have read, so it fails if a retry has called the provider in the meantime.
//! ```
//! use idempotent_runtime::{
//!     IdempotencyRuntime,
//!     operator::{Decision, OpenJournal},
//! };
//!
//! # use axum::BoxError;
//! # async fn find_charge(_: &str) -> std::io::Result<Option<serde_json::Value>> { Ok(None) }
//! async fn decide(runtime: &IdempotencyRuntime, journal: &OpenJournal) -> Result<(), BoxError> {
//!     let charge = journal.step_in_doubt().filter(|step| step.name == "charge");
//!     let key = charge.and_then(|step| step.provider_key.as_deref());
//!     let (Some(version), Some(key)) = (journal.version, key) else {
//!         return Ok(()); // No charge is in doubt, or it may still be in flight.
//!     };
//!     let decision = match find_charge(key).await? {
//!         Some(charge) => Decision::step_result(charge),
//!         None => Decision::NoEffect,
//!     };
//!     Ok(runtime.decide(journal.id, version, decision).await?)
//! }
//! ```
//!
//! The [guide](crate::guide::steps#unfinished-payments) has a complete job.

mod decide;
mod list;
mod lookup;
mod open_journal;

pub use self::{
    decide::Decision,
    list::{JournalCursor, JournalFilter, JournalPage},
    lookup::KeyState,
    open_journal::{JournalVersion, OpenJournal, RecordedStep},
};
pub use crate::{
    engine::{Health, StoreHealth, journal_gauges::JournalStats},
    store::journal::{JournalLabel, StepKind},
};
use crate::{
    error::{Error, ErrorKind},
    runtime::IdempotencyRuntime,
    storage_key::StorageKey,
    store::{Entry, Store, Swap},
};

impl IdempotencyRuntime {
    /// Returns the entry of each store that has one. A key is in several stores if a release has
    /// added the option `transaction` to its handler, or removed it.
    async fn entries(&self, id: StorageKey) -> Result<Vec<(&dyn Store, Entry)>, Error> {
        let mut entries = Vec::new();
        for store in &*self.inner.engine.stores {
            entries.extend(store.get(&id).await?.map(|entry| (&**store, entry)));
        }
        Ok(entries)
    }
}

fn conflict(id: StorageKey) -> Error {
    let message = format!(
        "the request {id} has no entry with this version, or is running: check the id, and read it again"
    );
    Error::new(ErrorKind::Conflict, message)
}

fn require_written(id: StorageKey, swap: &Swap) -> Result<(), Error> {
    match swap {
        Swap::Written { .. } => Ok(()),
        Swap::Rejected { .. } => Err(conflict(id)),
    }
}
