//! The requests with which `testing::contract` tests a store. They return the replies of the store
//! as text, so that an error message can show them.

use std::{sync::Arc, time::Duration};

use axum::http::StatusCode;
use sha2::{Digest, Sha256};
use tokio::time;

use crate::{
    key::{Fingerprint, StorageKey},
    record::{Record, Token},
    store::{
        CallerId, Claim, Entry, EntryVersion, JournalEntry, JournalState, Journals, Put, Schedule,
        Store, StoreError, StoreErrorKind, Swap, journals_of,
    },
};

/// If a command takes longer than this, it has probably waited for another request. A command must
/// not do this.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// If a store is busy for longer than this, it has probably not released a lock.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);
/// A lifetime that does not end during a check.
pub(super) const LONG: Duration = Duration::from_hours(1);

/// Long enough for an entry with a lifetime of zero to expire, and for a command whose future was
/// dropped to still take effect.
pub(super) const SETTLE_DELAY: Duration = Duration::from_millis(10);
/// The reply to `put`, as text, if nothing was stored under the key before.
pub(super) const WRITTEN: &str = "Written { replaced: None }";

/// The first request, its retry, and another request that uses the same key by mistake.
#[derive(Clone)]
pub(super) struct TestRequests {
    pub(super) store: Arc<dyn Store>,
    pub(super) all: [TestRequest; 3],
}

#[derive(Clone)]
pub(super) struct TestRequest {
    pub(super) name: &'static str,
    pub(super) token: Token,
    fingerprint: Fingerprint,
    record: Arc<Record>,
}

impl TestRequest {
    pub(super) fn new(name: &'static str, body: &str) -> Self {
        let token = Token::unique();
        let fingerprint = Fingerprint::from_parts(1, Sha256::digest(body).into());
        let response = Some(format!("{token:?}").into());
        let record = Record::new(fingerprint, StatusCode::CREATED, [], response);
        Self {
            name,
            token,
            fingerprint,
            record: Arc::new(record),
        }
    }

    pub(super) fn claim(&self, lease: Duration) -> Entry {
        Entry::Claim(Claim {
            token: self.token,
            fingerprint: self.fingerprint,
            lease,
        })
    }

    pub(super) fn record(&self) -> Entry {
        Entry::Record {
            token: self.token,
            record: Arc::clone(&self.record),
        }
    }

    pub(super) fn journal(&self, state: JournalState) -> Entry {
        Entry::Journal(Box::new(self.journal_entry(state)))
    }

    /// The version is the token, so only its kind tells this journal from the claim and the record.
    pub(super) fn journal_entry(&self, state: JournalState) -> JournalEntry {
        JournalEntry {
            version: self.token,
            fingerprint: self.fingerprint,
            state,
            caller: Some(self.caller()),
            schedule: None,
            content: format!("{:?}", self.token).into(),
            opened_at: None,
            stuck_since: None,
            written_at: 0,
            read_at: 0,
        }
    }

    pub(super) fn caller(&self) -> CallerId {
        *self.token.as_bytes()
    }
}

pub(super) fn schedule(workflow: &str, due_in: Option<Duration>) -> Schedule {
    Schedule {
        workflow: workflow.to_owned(),
        due_in,
    }
}

/// True if the journals differ only in the times that a store sets.
pub(super) fn is_unchanged(written: &JournalEntry, stored: &JournalEntry) -> bool {
    let stamped = JournalEntry {
        opened_at: written.opened_at.or(stored.opened_at),
        stuck_since: written.stuck_since.or(stored.stuck_since),
        written_at: stored.written_at,
        read_at: stored.read_at,
        ..written.clone()
    };
    stamped == *stored
}

/// A lifetime for `entry` that does not end during a check.
pub(super) fn lifetime(entry: &Entry) -> Duration {
    match entry {
        Entry::Journal(journal) if journal.state.is_open() => Duration::MAX,
        _ => LONG,
    }
}

/// Returns a unique key, so that one check does not find the entries of another.
pub(super) fn new_key() -> StorageKey {
    StorageKey::from_bytes(Sha256::digest(Token::unique().as_bytes()).into())
}

impl TestRequests {
    pub(super) fn new(store: Arc<dyn Store>) -> Self {
        let all = [
            ("the first request", "tea"),
            ("the retry", "tea"),
            ("another request", "milk"),
        ];
        Self {
            store,
            all: all.map(|(name, body)| TestRequest::new(name, body)),
        }
    }

    pub(super) fn has_journals(&self) -> bool {
        self.store.journals().is_some()
    }

    pub(super) fn journals(&self) -> Result<&dyn Journals, String> {
        journals_of(&*self.store).map_err(|error| error.to_string())
    }

    /// Returns an entry of each kind that the store supports, and `None`.
    pub(super) fn entries(&self, request: &TestRequest) -> Vec<Option<Entry>> {
        let mut entries = vec![Some(request.claim(LONG)), Some(request.record()), None];
        if self.has_journals() {
            entries.push(Some(request.journal(JournalState::Open)));
        }
        entries
    }

    /// Puts `entry`. If `entry` is `None`, removes the claim of `request`. Returns the reply of
    /// the store as text.
    pub(super) async fn send(
        &self,
        key: &StorageKey,
        request: &TestRequest,
        entry: Option<Entry>,
    ) -> Result<String, String> {
        let Some(entry) = entry else {
            let stored = retry_if_busy(|| self.store.remove(key, request.token)).await?;
            return Ok(self.describe(stored.as_ref()));
        };
        let put = self.put(key, &entry, lifetime(&entry)).await?;
        Ok(self.describe_put(&put))
    }

    /// Puts `entry`, and tries again while the store is busy or the key is locked.
    pub(super) async fn put(
        &self,
        key: &StorageKey,
        entry: &Entry,
        lifetime: Duration,
    ) -> Result<Put, String> {
        let put = || async {
            match self.store.put(key, entry.clone(), lifetime).await? {
                Put::Locked => Err(StoreError::busy("the key stays locked")),
                put => Ok(put),
            }
        };
        retry_if_busy(put).await
    }

    pub(super) async fn swap(
        &self,
        key: &StorageKey,
        expected: EntryVersion,
        new: Option<Entry>,
    ) -> Result<Swap, String> {
        let lifetime = new.as_ref().map_or(Duration::ZERO, lifetime);
        let journals = self.journals()?;
        retry_if_busy(|| journals.swap(key, expected, new.clone(), lifetime)).await
    }

    /// Deletes a journal, because it may never expire. Other checks report a store that fails here.
    pub(super) async fn clean_up(&self, key: &StorageKey) {
        if let Ok(Some(journal @ Entry::Journal(_))) = with_timeout(self.store.get(key)).await {
            drop(self.swap(key, journal.version(), None).await);
        }
    }

    /// Returns what is stored, as text.
    pub(super) async fn read(&self, key: &StorageKey) -> Result<String, String> {
        let stored = with_timeout(self.store.get(key)).await?;
        Ok(self.describe(stored.as_ref()))
    }

    pub(super) fn describe(&self, entry: Option<&Entry>) -> String {
        let Some(entry) = entry else {
            return "nothing".to_owned();
        };
        let by_token = |request: &&TestRequest| request.token == entry.token();
        let Some(request) = self.all.iter().find(by_token) else {
            return "an entry that no request of this test has written".to_owned();
        };
        let what = match entry {
            Entry::Claim(claim) if claim.fingerprint != request.fingerprint => "claim with changes",
            Entry::Claim(claim) if claim.lease.is_zero() => "claim without a lease",
            Entry::Claim(_) => "claim",
            Entry::Journal(journal)
                if matches!(journal.schedule, Some(Schedule { due_in: None, .. })) =>
            {
                "parked journal"
            }
            Entry::Journal(journal) if journal.schedule.is_some() => "journal with a due time",
            Entry::Journal(journal) => match journal.state {
                state if !is_unchanged(&request.journal_entry(state), journal) => {
                    "journal with changes"
                }
                JournalState::Empty => "empty journal",
                JournalState::Open => "journal",
                JournalState::Waiting => "waiting journal",
                JournalState::InDoubt => "journal in doubt",
                JournalState::Crashing => "crashing journal",
            },
            Entry::Record { record, .. } if *record != request.record => "record with changes",
            Entry::Record { .. } => "record",
        };
        format!("{}'s {what}", request.name)
    }

    pub(super) fn describe_put(&self, put: &Put) -> String {
        match put {
            Put::Written { replaced: None } => WRITTEN.to_owned(),
            Put::Written {
                replaced: Some(token),
            } => {
                let request = self.all.iter().find(|request| request.token == *token);
                let name = request.map_or("an unknown request", |request| request.name);
                format!("Written {{ replaced: {name}'s token }}")
            }
            Put::Rejected { stored } => {
                format!("Rejected {{ stored: {} }}", self.describe(Some(stored)))
            }
            Put::Locked => "Locked".to_owned(),
        }
    }
}

pub(super) async fn with_timeout<T>(
    answer: impl Future<Output = Result<T, StoreError>>,
) -> Result<T, String> {
    match time::timeout(COMMAND_TIMEOUT, answer).await {
        Ok(answer) => answer.map_err(|error| format!("the store failed: {error:#}")),
        Err(_) => Err(format!(
            "the store did not answer within {COMMAND_TIMEOUT:?}: a command must not wait for \
             another request"
        )),
    }
}

/// Like [`with_timeout`], but retries the command while the store is busy. On a slow machine, a
/// correct store may give up waiting for the lock of a key.
pub(super) async fn retry_if_busy<T, F>(command: impl Fn() -> F) -> Result<T, String>
where
    F: Future<Output = Result<T, StoreError>>,
{
    let start = time::Instant::now();
    let may_retry =
        |error: &StoreError| error.kind() == StoreErrorKind::Busy && start.elapsed() < BUSY_TIMEOUT;
    loop {
        let answer = with_timeout(async {
            match command().await {
                Err(error) if may_retry(&error) => Ok(None),
                answer => answer.map(Some),
            }
        });
        match answer.await? {
            Some(answer) => return Ok(answer),
            None => time::sleep(SETTLE_DELAY).await,
        }
    }
}

/// Compares what the store did with what the contract requires.
pub(super) fn compare(situation: &str, actual: &str, wanted: &str) -> Result<(), String> {
    if actual == wanted {
        return Ok(());
    }
    Err(format!(
        "{situation}: `{actual}`, but the rule wants `{wanted}`"
    ))
}
