//! The inputs that have been in the store, and what has happened to their journals.

use std::collections::HashMap;

use idempotent_runtime::{ErrorKind, store::unstable::JournalEntry};
use tokio::time::Instant;

use crate::wait::Waits;

/// The id of each input begins with this, so it can be found in the content of a journal.
const ID_PREFIX: &str = "input-";

#[derive(Clone)]
pub(crate) struct StoredInput {
    id: String,
    pub(crate) waits: Waits,
    /// When the library confirmed a pause. `None` again before the operator tries to resume.
    pub(crate) paused_at: Option<Instant>,
    /// When the library confirmed the first cancellation.
    pub(crate) cancelled_at: Option<Instant>,
    /// Also true if the operator got an error.
    pub(crate) may_be_cancelled: bool,
}

/// What the store has under the id of the job, before or after a `start`.
#[derive(Clone, Copy)]
pub(crate) struct IdState {
    journals: usize,
    is_taken: bool,
}

#[derive(Default)]
pub(crate) struct Inputs {
    created: usize,
    /// The ids of the job, by purchase and quantity.
    job_ids: HashMap<(usize, i64), String>,
    /// One for each journal, oldest first.
    stored: Vec<StoredInput>,
    /// True if the last journal is open.
    is_open: bool,
}

impl Inputs {
    pub(crate) fn new_id(&mut self) -> String {
        self.created += 1;
        format!("{ID_PREFIX}{:03}", self.created)
    }

    /// The job repeats its input until the next purchase.
    pub(crate) fn job_id(&mut self, purchase: usize, quantity: i64) -> String {
        let new = self.new_id();
        let id = self.job_ids.entry((purchase, quantity)).or_insert(new);
        id.clone()
    }

    /// Returns the journals with this input, oldest first. Only a late `start` opens a second one.
    pub(crate) fn find(&self, id: &str) -> Vec<StoredInput> {
        let found = self.stored.iter().filter(|input| input.id == id);
        found.cloned().collect()
    }

    pub(crate) fn open(&mut self) -> Option<&mut StoredInput> {
        self.stored.last_mut().filter(|_| self.is_open)
    }

    /// Call this when the store has a record.
    pub(crate) fn close(&mut self) {
        self.is_open = false;
    }

    /// Call this when the store has no record. `journal` is the open journal, if there is one.
    ///
    /// A request creates one input, which may open one journal. If it opens another, then no
    /// customer has asked for that purchase.
    pub(crate) fn watch(&mut self, journal: Option<&JournalEntry>) -> Result<(), &'static str> {
        let id = journal.and_then(input_id);
        if id == self.open().map(|open| open.id.as_str()) {
            return Ok(());
        }
        let (Some(id), false) = (id, self.is_open) else {
            return Err("a stored input is gone, although it has no response");
        };
        let is_from_job = self.job_ids.values().any(|job_id| job_id == id);
        if !is_from_job && !self.find(id).is_empty() {
            return Err("a purchase begins without a request");
        }
        self.is_open = true;
        self.stored.push(StoredInput {
            id: id.to_owned(),
            waits: Waits::new(),
            paused_at: None,
            cancelled_at: None,
            may_be_cancelled: false,
        });
        Ok(())
    }

    pub(crate) fn id_state(&self, has_record: bool) -> IdState {
        IdState {
            journals: self.stored.len(),
            is_taken: self.is_open || has_record,
        }
    }

    /// The result of a `start` must be true of a workflow that the store had during that call.
    pub(crate) fn check_start(
        &self,
        before: IdState,
        after: IdState,
        id: &str,
        result: Result<(), ErrorKind>,
    ) -> Result<(), &'static str> {
        // An attempt that was frozen for a week can store the record of an old workflow again.
        let has_old = before.is_taken || (after.is_taken && after.journals == before.journals);
        let met = &self.stored[before.journals - usize::from(has_old)..];
        match result {
            Ok(()) if met.iter().any(|input| input.id == id) => Ok(()),
            Err(ErrorKind::WorkflowIdTaken) if met.iter().any(|input| input.id != id) => Ok(()),
            Err(ErrorKind::Store) => Ok(()),
            _ => Err("`start` reports a workflow that the store does not have"),
        }
    }
}

fn input_id(journal: &JournalEntry) -> Option<&str> {
    let content = str::from_utf8(&journal.content).unwrap();
    let start = content.find(ID_PREFIX)?;
    Some(&content[start..start + ID_PREFIX.len() + 3])
}
