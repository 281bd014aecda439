//! Property tests for the hand-written parsers. No parser panics, equal payloads agree, different
//! payloads differ, and what is written is read back.
//!
//! A longer run: `PROPTEST_CASES=100000 cargo test -p idempotent-runtime --lib parser_tests`.

mod key;
mod json;
mod json_oracle;
mod form;
mod record;
#[cfg(feature = "operator")]
mod journal;

use proptest::{
    collection::vec,
    prelude::*,
    sample::{Index, select},
};

use crate::{key::Fingerprint, record::Token};

pub(crate) fn token() -> impl Strategy<Value = Token> {
    any::<[u8; 16]>().prop_map(Token::from_bytes)
}

pub(crate) fn fingerprint() -> impl Strategy<Value = Fingerprint> {
    any::<(u8, [u8; 32])>().prop_map(|(scheme, digest)| Fingerprint::from_parts(scheme, digest))
}

/// Generates valid input with a few edits. Random bytes would rarely pass the first check of a
/// parser.
pub(crate) fn damaged(valid: impl Strategy<Value = Vec<u8>>) -> impl Strategy<Value = Vec<u8>> {
    (valid, vec(Edit::any(), 1..4))
        .prop_map(|(bytes, edits)| edits.iter().fold(bytes, |bytes, edit| edit.apply(&bytes)))
}

/// Replaces some bytes with others.
#[derive(Debug)]
struct Edit {
    position: Index,
    removed: usize,
    inserted: Vec<u8>,
}

impl Edit {
    fn any() -> impl Strategy<Value = Self> {
        let byte = prop_oneof![any::<u8>(), select(&b"\"\\{}[],:;= \r\n-.019e"[..])];
        let removed = prop_oneof![9 => 0..3_usize, 1 => Just(usize::MAX)];
        (any::<Index>(), removed, vec(byte, 0..3)).prop_map(|(position, removed, inserted)| Self {
            position,
            removed,
            inserted,
        })
    }

    fn apply(&self, bytes: &[u8]) -> Vec<u8> {
        let (before, rest) = bytes.split_at(self.position.index(bytes.len() + 1));
        let after = rest.get(self.removed..).unwrap_or_default();
        [before, &self.inserted, after].concat()
    }
}
