//! The claim rules as methods of a store, and claims and records for tests.

use std::{sync::Arc, time::Duration};

use axum::http::StatusCode;
use bytes::Bytes;
use idempotent_runtime::store::{
    Claim, Entry, Fingerprint, Record, StorageKey, Store, StoreError, Token,
    unstable::{
        JournalEntry, JournalState,
        claim_rules::{self, ClaimOutcome, CompleteOutcome, RenewOutcome},
    },
};

/// A retention that ends after the test.
pub const HOUR: Duration = Duration::from_hours(1);

/// The key with this number. Its bytes are evenly distributed, like those of a digest.
#[must_use]
pub fn key(n: u64) -> StorageKey {
    let mut bytes = [0; 32];
    for (at, part) in bytes.chunks_exact_mut(8).enumerate() {
        let part_of = n.wrapping_mul(4).wrapping_add(at as u64).wrapping_add(1);
        // splitmix64
        let mut z = part_of.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        part.copy_from_slice(&(z ^ (z >> 31)).to_le_bytes());
    }
    StorageKey::from_bytes(bytes)
}

/// The fingerprint of all claims and records of this module.
#[must_use]
pub fn fingerprint() -> Fingerprint {
    Fingerprint::from_parts(1, [7; 32])
}

/// A claim with this token and a lease of 30 seconds.
#[must_use]
pub fn claim(token: Token) -> Claim {
    Claim {
        token,
        fingerprint: fingerprint(),
        lease: Duration::from_secs(30),
    }
}

/// A record whose body has this number of bytes.
#[must_use]
pub fn record(bytes: usize) -> Arc<Record> {
    let body = Some(Bytes::from(vec![b'x'; bytes]));
    Arc::new(Record::new(fingerprint(), StatusCode::CREATED, [], body))
}

/// A journal without a caller, a schedule and content, which no store has stamped yet.
#[must_use]
#[expect(clippy::missing_panics_doc, reason = "the bytes are a journal")]
pub fn journal(state: JournalState) -> Box<JournalEntry> {
    let (version, digest) = ("00".repeat(16), "07".repeat(32));
    let bytes = format!("IDP1J {version} now 0 now empty none 1 {digest} none\n");
    let Ok(Entry::Journal(mut journal)) = Entry::from_bytes(bytes, HOUR) else {
        panic!("the bytes are not a journal");
    };
    journal.version = Token::unique();
    journal.state = state;
    journal
}

/// The result of a command.
pub type Answer<T> = Result<T, StoreError>;

/// The [claim rules](claim_rules) as methods.
#[expect(missing_docs, reason = "`claim_rules` describes them")]
pub trait Commands: Store + Sized {
    fn claim(
        &self,
        key: &StorageKey,
        claim: Claim,
    ) -> impl Future<Output = Answer<ClaimOutcome>> + Send {
        claim_rules::claim(self, key, claim)
    }

    fn renew(
        &self,
        key: &StorageKey,
        claim: Claim,
    ) -> impl Future<Output = Answer<RenewOutcome>> + Send {
        claim_rules::renew(self, key, claim)
    }

    fn complete(
        &self,
        key: &StorageKey,
        token: Token,
        record: Arc<Record>,
        retention: Duration,
    ) -> impl Future<Output = Answer<CompleteOutcome>> + Send {
        claim_rules::complete(self, key, token, record, retention)
    }

    fn release(
        &self,
        key: &StorageKey,
        token: Token,
    ) -> impl Future<Output = Answer<Option<Arc<Record>>>> + Send {
        claim_rules::release(self, key, token)
    }
}

impl<S: Store> Commands for S {}
