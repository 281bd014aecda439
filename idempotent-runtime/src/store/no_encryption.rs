//! Stands in for `encryption.rs` while the feature `encryption` is off.

use super::{Claim, Entry, JournalEntry, StorageKey};

/// This type has no values, so no runtime has keys.
#[derive(Clone)]
pub(crate) enum Encryption {}

impl Encryption {
    pub(super) fn accepts_plaintext(&self) -> bool {
        match *self {}
    }

    pub(super) fn encrypt(&self, _: &StorageKey, _: Entry) -> Entry {
        match *self {}
    }

    pub(super) fn hide_fingerprint(&self, _: Claim) -> Claim {
        match *self {}
    }

    pub(super) fn decrypt(&self, _: &StorageKey, _: &Entry) -> Option<Entry> {
        match *self {}
    }

    pub(super) fn decrypt_listed(&self, _: &StorageKey, _: &JournalEntry) -> Option<JournalEntry> {
        match *self {}
    }
}
