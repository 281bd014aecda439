//! The inputs that have been in the store, and what has happened to their journals.

use std::collections::HashMap;

use idempotent_runtime::store::unstable::JournalEntry;
use tokio::time::Instant;

/// The id of each input begins with this, so it can be found in the content of a journal.
const ID_PREFIX: &str = "input-";

#[derive(Clone, Copy)]
pub(crate) struct StoredInput {
    pub(crate) stored_at: Instant,
    /// When the library confirmed a pause. `None` again before the operator tries to resume.
    pub(crate) paused_at: Option<Instant>,
    /// When the library confirmed the first cancellation.
    pub(crate) cancelled_at: Option<Instant>,
    /// Also true if the operator got an error.
    pub(crate) may_be_cancelled: bool,
}

#[derive(Default)]
pub(crate) struct Inputs {
    created: usize,
    stored: HashMap<String, StoredInput>,
    /// The id of the input in the open journal.
    open: Option<String>,
}

impl Inputs {
    pub(crate) fn new_id(&mut self) -> String {
        self.created += 1;
        format!("{ID_PREFIX}{:03}", self.created)
    }

    pub(crate) fn find(&self, id: &str) -> Option<StoredInput> {
        self.stored.get(id).copied()
    }

    pub(crate) fn open(&mut self) -> Option<&mut StoredInput> {
        self.stored.get_mut(self.open.as_ref()?)
    }

    /// Call this when the store has a record.
    pub(crate) fn close(&mut self) {
        self.open = None;
    }

    /// Call this when the store has no record. `journal` is the open journal, if there is one.
    ///
    /// A request creates one input, which may open one journal. If it opens another, then no
    /// customer has asked for that purchase.
    pub(crate) fn watch(&mut self, journal: Option<&JournalEntry>) -> Result<(), &'static str> {
        let id = journal.and_then(input_id);
        if id == self.open.as_deref() {
            return Ok(());
        }
        let (Some(id), None) = (id, &self.open) else {
            return Err("a stored input is gone, although it has no response");
        };
        self.open = Some(id.to_owned());
        let input = StoredInput {
            stored_at: Instant::now(),
            paused_at: None,
            cancelled_at: None,
            may_be_cancelled: false,
        };
        match self.stored.insert(id.to_owned(), input) {
            Some(_) => Err("a purchase begins without a request"),
            None => Ok(()),
        }
    }
}

fn input_id(journal: &JournalEntry) -> Option<&str> {
    let content = str::from_utf8(&journal.content).unwrap();
    let start = content.find(ID_PREFIX)?;
    Some(&content[start..start + ID_PREFIX.len() + 3])
}
