//! The contract suite finds the mistakes of a store.

use std::{
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use axum::http::{HeaderValue, StatusCode};
use bytes::Bytes;
use futures_util::FutureExt;
use idempotent_runtime::{
    store::{
        Entry, Fingerprint, Put, Record, RecordedOutcome, RecordedResponse, StorageKey, Store,
        StoreError, Token,
    },
    testing::{self, LeasedStore},
};
use tokio::{task, time::sleep};

#[derive(Debug, Clone, Copy, PartialEq)]
enum Flaw {
    Nothing,
    ClaimReplacesAnyClaim,
    ClaimReplacesClaimOfRetry,
    ClaimReplacesRecord,
    ClaimIsNotRenewed,
    OwnClaimIsRejected,
    RecordNeedsOwnClaim,
    RecordNeedsAnyClaim,
    RecordReplacesRecord,
    RecordIsProlonged,
    ReplacedClaimIsHidden,
    FingerprintOfAsker,
    RemoveIgnoresToken,
    RemoveDeletesRecord,
    RemoveDoesNothing,
    LifetimeTooShort,
    LifetimeWithoutEnd,
    LeaseIsLost,
    ZeroLifetimeIsRejected,
    PurgeDeletesAll,
    ReadsBeforeItWrites,
    LockIsNotReleased,
    KeysAreCut,
    StatusIsLost,
    HeadersAreSorted,
    HeadersAreText,
    BodyIsCut,
    EmptyBodyIsNone,
    SchemeIsLost,
    ClosedJournalIsLost,
    UnknownIsResponse,
    RecordIsRebuilt,
    HeadersAreNotSensitive,
    GetHidesClaim,
}

/// A part of the message for each mistake.
const FOUND: [(Flaw, &str); 33] = [
    (
        Flaw::ClaimReplacesAnyClaim,
        "another request's claim while the first request's claim",
    ),
    (
        Flaw::ClaimReplacesClaimOfRetry,
        "the retry's claim while the first request's claim",
    ),
    (
        Flaw::ClaimReplacesRecord,
        "the first request's claim while the first request's record",
    ),
    (
        Flaw::ClaimIsNotRenewed,
        "a request renews its claim. Soon afterwards the key is read: ",
    ),
    (
        Flaw::OwnClaimIsRejected,
        "the first request's claim while the first request's claim",
    ),
    (
        Flaw::RecordNeedsOwnClaim,
        "the retry's record while the first request's claim",
    ),
    (
        Flaw::RecordNeedsAnyClaim,
        "the first request's record while nothing is stored",
    ),
    (
        Flaw::RecordReplacesRecord,
        "the retry's record while the first request's record",
    ),
    (
        Flaw::RecordIsProlonged,
        "must not extend the lifetime. Later the key is read: ",
    ),
    (
        Flaw::ReplacedClaimIsHidden,
        "the retry's record while the first request's claim",
    ),
    (
        Flaw::FingerprintOfAsker,
        "another request's claim while the first request's claim",
    ),
    (
        Flaw::RemoveIgnoresToken,
        "remove by the retry while the first request's claim",
    ),
    (
        Flaw::RemoveDeletesRecord,
        "remove by the first request while the first request's record",
    ),
    (
        Flaw::RemoveDoesNothing,
        "remove by the first request while the first request's claim",
    ),
    (
        Flaw::LifetimeTooShort,
        "a record with a short lifetime. Soon afterwards the key is read: ",
    ),
    (
        Flaw::LifetimeWithoutEnd,
        "a record with a short lifetime. Later the key is read: ",
    ),
    (
        Flaw::LeaseIsLost,
        "`the first request's claim without a lease`",
    ),
    (
        Flaw::UnknownIsResponse,
        "a record with an unknown outcome came back with changes",
    ),
    (
        Flaw::ZeroLifetimeIsRejected,
        "the store failed: no lifetime",
    ),
    (
        Flaw::PurgeDeletesAll,
        "a claim with a short lifetime. Soon afterwards the key is read: ",
    ),
    (Flaw::ReadsBeforeItWrites, "claims at once: 50 were written"),
    (
        Flaw::LockIsNotReleased,
        "the store did not answer within 5s",
    ),
    (Flaw::KeysAreCut, "keys that differ only in byte 31: "),
    (
        Flaw::StatusIsLost,
        "a record with the status 599 came back with changes",
    ),
    (
        Flaw::HeadersAreSorted,
        "a record with unsorted headers came back with changes",
    ),
    (
        Flaw::HeadersAreText,
        "a record with header values that are not ASCII came back with changes",
    ),
    (
        Flaw::BodyIsCut,
        "a record with a body of 1 MiB came back with changes",
    ),
    (
        Flaw::EmptyBodyIsNone,
        "a record with an empty body came back with changes",
    ),
    (
        Flaw::SchemeIsLost,
        "a record with an unknown fingerprint scheme came back with changes",
    ),
    (
        Flaw::ClosedJournalIsLost,
        "a record with a closed journal came back with changes",
    ),
    (Flaw::RecordIsRebuilt, "a record with a time came back"),
    (
        Flaw::HeadersAreNotSensitive,
        "a record with a sensitive header came back",
    ),
    (
        Flaw::GetHidesClaim,
        "stored after a put of the first request's claim while nothing",
    ),
];

#[tokio::test(start_paused = true)]
async fn each_mistake_is_found_and_named() {
    testing::contract(async || Flawed::new(Flaw::Nothing)).await;
    for (flaw, words) in FOUND {
        let contract = testing::contract(async || Flawed::new(flaw));
        let panic = AssertUnwindSafe(contract).catch_unwind().await;
        let panic = panic.expect_err("a store with a mistake was accepted");
        let message = panic.downcast_ref::<String>().unwrap();
        assert!(
            message.contains(words),
            "{flaw:?}, not found: {words}\n{message}"
        );
    }
}

/// A store with one mistake.
struct Flawed {
    store: LeasedStore,
    flaw: Flaw,
    is_locked: AtomicBool,
}

#[async_trait]
impl Store for Flawed {
    async fn get(&self, key: &StorageKey) -> Result<Option<Entry>, StoreError> {
        let stored = self.store.get(&self.cut(key)).await?;
        Ok(stored.filter(|stored| {
            self.flaw != Flaw::GetHidesClaim || !matches!(stored, Entry::Claim(_))
        }))
    }

    async fn put(
        &self,
        key: &StorageKey,
        mut entry: Entry,
        mut lifetime: Duration,
    ) -> Result<Put, StoreError> {
        let key = &self.cut(key);
        let stored = self.store.get(key).await?;
        let is_own = stored.as_ref().map(Entry::token) == Some(entry.token());
        match (self.flaw, &mut entry, &stored) {
            // An entry that is removed first is always replaced.
            (Flaw::ClaimReplacesAnyClaim, Entry::Claim(_), Some(Entry::Claim(_)))
            | (Flaw::ClaimReplacesRecord, Entry::Claim(_), Some(Entry::Record { .. }))
            | (Flaw::RecordReplacesRecord, Entry::Record { .. }, Some(Entry::Record { .. })) => {
                self.store.clear();
            }
            (Flaw::ClaimReplacesClaimOfRetry, Entry::Claim(new), Some(Entry::Claim(old)))
                if new.fingerprint == old.fingerprint =>
            {
                self.store.clear();
            }
            (Flaw::RecordIsProlonged, Entry::Record { .. }, Some(old @ Entry::Record { .. }))
                if is_own =>
            {
                self.store.clear();
                self.store.put(key, entry, lifetime).await?;
                return Ok(Put::Rejected {
                    stored: old.clone(),
                });
            }
            (Flaw::ClaimIsNotRenewed, Entry::Claim(claim), Some(Entry::Claim(_))) if is_own => {
                return Ok(Put::Written {
                    replaced: Some(claim.token),
                });
            }
            (Flaw::OwnClaimIsRejected, Entry::Claim(_), Some(old @ Entry::Claim(_))) if is_own => {
                return Ok(Put::Rejected {
                    stored: old.clone(),
                });
            }
            (Flaw::RecordNeedsOwnClaim, Entry::Record { .. }, Some(old @ Entry::Claim(_)))
                if !is_own =>
            {
                return Ok(Put::Rejected {
                    stored: old.clone(),
                });
            }
            (Flaw::RecordNeedsAnyClaim, Entry::Record { .. }, None) => {
                return Ok(Put::Written { replaced: None });
            }
            (Flaw::ReadsBeforeItWrites, _, None) => {
                task::yield_now().await;
                self.store.clear();
            }
            _ => self.change(&mut entry, &mut lifetime).await?,
        }
        let asker = entry.clone();
        let put = self.store.put(key, entry, lifetime).await?;
        Ok(self.change_answer(put, asker))
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>, StoreError> {
        let key = &self.cut(key);
        let stored = self.store.get(key).await?;
        match (self.flaw, &stored) {
            (Flaw::RemoveIgnoresToken, Some(Entry::Claim(_))) => self.store.clear(),
            (Flaw::RemoveDeletesRecord, Some(Entry::Record { token: own, .. }))
                if *own == token =>
            {
                self.store.clear();
            }
            (Flaw::RemoveDoesNothing, _) => {}
            _ => return self.store.remove(key, token).await,
        }
        Ok(stored)
    }

    async fn purge(&self) -> Result<u64, StoreError> {
        if self.flaw == Flaw::PurgeDeletesAll {
            self.store.clear();
        }
        Ok(0)
    }
}

impl Flawed {
    fn new(flaw: Flaw) -> Self {
        Self {
            store: LeasedStore::new(),
            flaw,
            is_locked: AtomicBool::new(false),
        }
    }

    async fn change(&self, entry: &mut Entry, lifetime: &mut Duration) -> Result<(), StoreError> {
        match (self.flaw, entry) {
            (Flaw::LifetimeTooShort, _) => *lifetime /= 4,
            (Flaw::LifetimeWithoutEnd, _) => *lifetime = Duration::MAX,
            (Flaw::LeaseIsLost, Entry::Claim(claim)) => claim.lease = Duration::ZERO,
            (Flaw::ZeroLifetimeIsRejected, _) if lifetime.is_zero() => {
                return Err(StoreError::unavailable("no lifetime"));
            }
            (Flaw::LockIsNotReleased, _) => {
                while self.is_locked.swap(true, Ordering::Relaxed) {
                    sleep(Duration::from_millis(1)).await;
                }
                task::yield_now().await;
                self.is_locked.store(false, Ordering::Relaxed);
            }
            (flaw, Entry::Record { record, .. }) => change_record(flaw, Arc::make_mut(record)),
            _ => {}
        }
        Ok(())
    }

    fn change_answer(&self, mut put: Put, asker: Entry) -> Put {
        match (self.flaw, &mut put, asker) {
            (Flaw::ReplacedClaimIsHidden, Put::Written { replaced }, _) => *replaced = None,
            (
                Flaw::FingerprintOfAsker,
                Put::Rejected {
                    stored: Entry::Claim(stored),
                },
                Entry::Claim(asker),
            ) => stored.fingerprint = asker.fingerprint,
            _ => {}
        }
        put
    }

    fn cut(&self, key: &StorageKey) -> StorageKey {
        let mut bytes = *key.as_bytes();
        if self.flaw == Flaw::KeysAreCut {
            bytes[31] = 0;
        }
        StorageKey::from_bytes(bytes)
    }
}

fn change_record(flaw: Flaw, record: &mut Record) {
    match (flaw, &mut record.outcome) {
        (Flaw::ClosedJournalIsLost, _) => record.journal = None,
        (Flaw::SchemeIsLost, _) if record.fingerprint == Fingerprint::from_parts(255, [7; 32]) => {
            record.fingerprint = Fingerprint::from_parts(1, [7; 32]);
        }
        (Flaw::RecordIsRebuilt, RecordedOutcome::Response(response)) => {
            let (headers, body) = (response.headers.clone(), response.body.clone());
            *record = Record::new(record.fingerprint, response.status, headers, body);
        }
        (Flaw::UnknownIsResponse, RecordedOutcome::Unknown) => {
            *record = Record::new(record.fingerprint, StatusCode::CONFLICT, [], None);
        }
        (_, RecordedOutcome::Response(response)) => change_response(flaw, response),
        _ => {}
    }
}

fn change_response(flaw: Flaw, response: &mut RecordedResponse) {
    match flaw {
        Flaw::StatusIsLost => response.status = StatusCode::OK,
        Flaw::HeadersAreSorted => response.headers.sort_by_key(|(name, _)| name.to_string()),
        Flaw::HeadersAreText => {
            for (_, value) in &mut response.headers {
                let text = String::from_utf8_lossy(value.as_bytes()).into_owned();
                *value = HeaderValue::from_bytes(text.as_bytes()).unwrap_or_else(|_| value.clone());
            }
        }
        Flaw::HeadersAreNotSensitive => {
            for (_, value) in &mut response.headers {
                value.set_sensitive(false);
            }
        }
        Flaw::BodyIsCut => {
            let cut = |body: Bytes| body.slice(..body.len().min(65_535));
            response.body = response.body.take().map(cut);
        }
        Flaw::EmptyBodyIsNone => {
            response.body = response.body.take().filter(|body| !body.is_empty());
        }
        _ => {}
    }
}
