//! For operators: see unfinished requests, manage workflows, and decide unknown outcomes. This
//! module needs the feature `operator`, which `workflow` and `admin` turn on.
//!
//! [`IdempotencyRuntime::operator`] returns the [`OperatorHandle`], which has all methods.
//!
//! The id of a request is its [`StorageKey`]. Log lines show it in the `key` field. To find it from
//! an idempotency key, call [`id_of`](OperatorHandle::id_of). To find it from the id that you
//! passed to `start` or got from `steps.id()`, call
//! [`id_of_workflow`](OperatorHandle::id_of_workflow).
//!
//! A *journal* is the saved progress of a workflow. It is *open* until the workflow has a final
//! response. The [glossary](crate::guide::glossary#workflows) explains the other terms, such as *in
//! doubt* and *parked*.
//!
//! Workflows end by themselves, so a service needs no job that calls these functions. The following
//! example cancels the unfinished checkouts of a customer. Each checkout then skips those of its
//! remaining calls that have `skip_after`:
//!
//! ```
//! use idempotent_runtime::{Error, IdempotencyRuntime, operator::JournalFilter};
//!
//! async fn cancel_checkouts(runtime: &IdempotencyRuntime, customer: &str) -> Result<(), Error> {
//!     let operator = runtime.operator();
//!     let mut filter = JournalFilter::new().workflow("checkout").subject(customer);
//!     loop {
//!         let page = operator.journals(&filter).await?;
//!         for journal in page.journals {
//!             operator.cancel(journal.id).await?;
//!         }
//!         let Some(next) = page.next else { return Ok(()) };
//!         filter = filter.after(next);
//!     }
//! }
//! ```
//!
//! **For a decision, read the journal first, then ask the provider, then decide.** A decision needs
//! the version that you have read, so it fails if an attempt has called the provider in the
//! meantime. To prevent further attempts while you investigate, pause the workflow.

mod decide;
pub(crate) mod steer;
mod list;
pub(crate) mod request_id;
mod lookup;
mod closed_journal;
mod snapshot;
pub(crate) mod route;
mod unknown_outcome;
mod open_journal;
pub(crate) mod control_version;
mod journal_version;

use std::fmt;

pub use self::{
    closed_journal::ClosedJournal,
    control_version::ControlVersion,
    decide::Decision,
    journal_version::JournalVersion,
    list::{JournalCursor, JournalFilter, JournalPage},
    open_journal::{OpenJournal, RecordedStep, StepOutcome, WorkflowStatus},
    snapshot::KeyState,
};
use crate::{
    error::{Error, ErrorKind},
    key::StorageKey,
    runtime::{IdempotencyRuntime, Runtime},
    store::Swap,
};
pub use crate::{
    journal::{JournalLabel, ParkReason, StepKind},
    store::journal_entry::JournalStats,
};

impl IdempotencyRuntime {
    /// Returns the methods for operators: find requests, manage workflows, and decide unknown
    /// outcomes.
    pub fn operator(&self) -> OperatorHandle<'_> {
        OperatorHandle {
            runtime: &self.inner,
        }
    }
}

/// Reads and changes the stored requests of a runtime. See the [module](self).
#[derive(Clone, Copy)]
#[must_use]
pub struct OperatorHandle<'a> {
    runtime: &'a Runtime,
}

impl fmt::Debug for OperatorHandle<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OperatorHandle").finish_non_exhaustive()
    }
}

fn conflict(id: StorageKey) -> Error {
    let message = format!(
        "the request {id} has no entry with this version, or is running: check the id, and read it \
         again"
    );
    Error::new(ErrorKind::Conflict, message)
}

fn require_written(id: StorageKey, swap: &Swap) -> Result<(), Error> {
    match swap {
        Swap::Written { .. } => Ok(()),
        Swap::Rejected { .. } => Err(conflict(id)),
    }
}
