//! A journal as a store sees it: bytes, a version, and the values of the index.

use bytes::Bytes;

use crate::{
    clock::UnixMillis,
    fingerprint::Fingerprint,
    record::Token,
    storage_key::{CallerId, StorageKey},
};

/// The stored form of a journal, which records the [steps](crate::Steps) of a request.
///
/// A store returns all fields as they were written, except the three times. It sets these from its
/// own clock. The struct is exhaustive, because a store must keep every field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalEntry {
    /// Changes with every write, except with the renewal of a lease.
    pub version: Token,
    /// The digest of the request.
    pub fingerprint: Fingerprint,
    /// Decides whether the journal is listed, and whether it expires.
    pub state: JournalState,
    /// The caller whose limit this journal counts towards. `None` in a shared scope.
    pub caller: Option<CallerId>,
    /// The owner, the label and the steps. A store does not interpret these bytes.
    pub content: Bytes,
    /// When the journal was opened. A store replaces `None` with the time of the write.
    pub opened_at: Option<UnixMillis>,
    /// When the store last wrote this entry. A store ignores the value that it is given.
    pub written_at: UnixMillis,
    /// When the store read this entry. A store ignores the value that it is given.
    pub read_at: UnixMillis,
}

impl JournalEntry {
    /// Sets the times as a store must when it writes this entry at `now`.
    pub fn stamp(&mut self, now: UnixMillis) {
        self.opened_at.get_or_insert(now);
        self.written_at = now;
        self.read_at = now;
    }

    /// Returns the position of this journal in the list, or `None` if the journal is not open.
    #[must_use]
    pub fn position(&self, key: StorageKey) -> Option<ListPosition> {
        let opened_at = self.opened_at?;
        self.state
            .is_open()
            .then_some(ListPosition { opened_at, key })
    }
}

/// Whether a journal has recorded an effect.
///
/// The enum is exhaustive, because a store must keep every state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum JournalState {
    /// No step has taken effect. The journal is not listed, and expires like a record.
    Empty,
    /// The journal is open, and all its steps have a result.
    Open,
    /// The journal is open, and a step has no result.
    InDoubt,
}

impl JournalState {
    /// Returns `true` if the journal is listed. An open journal never expires and is never evicted.
    #[must_use]
    pub fn is_open(self) -> bool {
        self != Self::Empty
    }

    /// Returns the name under which stores keep this state: `empty`, `open` or `in_doubt`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Empty => "empty",
            Self::Open => "open",
            Self::InDoubt => "in_doubt",
        }
    }

    /// Returns the state with this [`name`](Self::name).
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        let all = [Self::Empty, Self::Open, Self::InDoubt];
        all.into_iter().find(|state| state.name() == name)
    }
}

/// The position of an open journal in the list. Journals are sorted by time, and then by key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListPosition {
    /// When the journal was opened.
    pub opened_at: UnixMillis,
    /// The key of the journal.
    pub key: StorageKey,
}

impl ListPosition {
    /// The position before all journals.
    pub const START: Self = Self {
        opened_at: 0,
        key: StorageKey::from_bytes([0; 32]),
    };
}

/// Selects the journals that [`Journals::count`](super::Journals::count) counts.
///
/// The enum is exhaustive, because a store must count every set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JournalSet {
    /// All open journals, including those in doubt.
    Open,
    /// The journals in the state [`JournalState::InDoubt`].
    InDoubt,
    /// All open journals of this caller.
    OpenBy(CallerId),
}

impl JournalSet {
    /// Returns `true` if `journal` belongs to this set.
    #[must_use]
    pub fn contains(self, journal: &JournalEntry) -> bool {
        match self {
            Self::Open => journal.state.is_open(),
            Self::InDoubt => journal.state == JournalState::InDoubt,
            Self::OpenBy(caller) => journal.state.is_open() && journal.caller == Some(caller),
        }
    }
}
