//! The same tests with and without an encryption key.

#[cfg(feature = "servers")]
use idempotent_runtime::store::{Encryption, EncryptionKey};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, RuntimeBuilder,
    store::{Entry, Fingerprint},
};

#[cfg(feature = "servers")]
use crate::decryption;

/// What the store gets of records and journals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoredForm {
    /// The runtimes have no encryption key.
    Plaintext,
    /// The runtimes encrypt, and reject plaintext.
    Ciphertext,
}

impl StoredForm {
    /// The form of a stored entry. With an encryption key, all entries have the same fingerprint.
    #[must_use]
    pub fn of(entry: &Entry) -> Self {
        let fingerprint = match entry {
            Entry::Claim(claim) => claim.fingerprint,
            Entry::Record { record, .. } => record.fingerprint,
            Entry::Journal(journal) => journal.fingerprint,
        };
        if fingerprint == Fingerprint::from_parts(128, [0; 32]) {
            Self::Ciphertext
        } else {
            Self::Plaintext
        }
    }

    /// Returns a stored entry with its response or its content in plaintext.
    ///
    /// # Panics
    ///
    /// The entry has the other form.
    #[must_use]
    pub fn read(self, entry: Entry) -> Entry {
        assert_eq!(Self::of(&entry), self);
        match self {
            Self::Plaintext => entry,
            #[cfg(feature = "servers")]
            Self::Ciphertext => decryption::decrypt_entry(entry),
            #[cfg(not(feature = "servers"))]
            Self::Ciphertext => panic!("a test with an encryption key needs the feature `servers`"),
        }
    }

    /// Returns a builder for a runtime that writes this form.
    ///
    /// # Panics
    ///
    /// The form is `Ciphertext`, and the feature `servers` is off.
    pub fn builder(self, caller: Caller) -> RuntimeBuilder {
        let builder = IdempotencyRuntime::builder(caller);
        match self {
            Self::Plaintext => builder,
            #[cfg(feature = "servers")]
            Self::Ciphertext => {
                let key = EncryptionKey::from_bytes(decryption::KEY);
                builder.encryption(Encryption::new(key))
            }
            #[cfg(not(feature = "servers"))]
            Self::Ciphertext => panic!("a test with an encryption key needs the feature `servers`"),
        }
    }
}
