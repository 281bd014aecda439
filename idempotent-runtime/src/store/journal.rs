//! What a journal contains: its owner, its label and its steps. Stores keep this as JSON.
//!
//! All times come from the clock of the store. A writer leaves a time out to say "now", and the
//! reader fills in the time of that write. So the clock costs no round trip.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{
    Entry, EntryVersion, Store, Swap,
    journal_entry::{JournalEntry, JournalState},
    journals_of,
};
use crate::{
    clock::{self, UnixMillis},
    error::StoreError,
    fingerprint::Fingerprint,
    record::Token,
    storage_key::{CallerId, StorageKey},
};

const FORMAT_VERSION: u32 = 1;
/// Provider keys change every week. The record that closes a journal lasts as long, so a new
/// request with the same idempotency key always gets new provider keys.
pub(crate) const WEEK: Duration = Duration::from_hours(7 * 24);

#[derive(Debug, Clone)]
pub(crate) struct Journal {
    pub(crate) version: Token,
    pub(crate) fingerprint: Fingerprint,
    pub(crate) caller: Option<CallerId>,
    pub(crate) opened_at: Option<UnixMillis>,
    pub(crate) read_at: UnixMillis,
    written_at: UnixMillis,
    pub(crate) content: Content,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Content {
    format: u32,
    pub(crate) owner: Option<Owner>,
    /// Replaces the number of the week in new provider keys, after an operator has given up the old
    /// keys.
    pub(crate) salt: Option<u128>,
    pub(crate) label: JournalLabel,
    /// The `retention` of the request, for a record that an operator writes.
    pub(crate) retention_ms: i64,
    pub(crate) steps: Vec<Step>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Owner {
    token: u128,
    /// Counts from the last write.
    lease_ms: i64,
}

impl Owner {
    pub(crate) fn new(token: Token, lease: Duration) -> Self {
        Self {
            token: u128::from_be_bytes(*token.as_bytes()),
            lease_ms: clock::to_millis(lease),
        }
    }

    pub(crate) fn token(self) -> Token {
        Token::from_bytes(self.token.to_be_bytes())
    }
}

/// Tells an operator which request a journal belongs to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JournalLabel {
    /// The method and the route, such as `POST /orders/{id}`, or `once`. For a handler without a
    /// route, the name of the handler follows the method.
    pub route: String,
    /// The name of the caller, if it has a [`Subject`](crate::Subject).
    pub subject: Option<String>,
    /// The value of [`Steps::reference`](crate::Steps::reference), or the key of
    /// [`once`](crate::IdempotencyRuntime::once).
    pub reference: Option<String>,
}

/// The kinds of steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum StepKind {
    /// A call to another service: [`Steps::call`](crate::Steps::call).
    Call,
    /// A database transaction: `Steps::transaction`.
    Transaction,
    /// A value that was read: [`Steps::value`](crate::Steps::value).
    Value,
    /// The whole run of a handler without steps, or of `once`. Its name is `run`.
    Run,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Step {
    pub(crate) kind: StepKind,
    pub(crate) name: String,
    pub(crate) input_digest: String,
    /// The salt that the journal had at the first try.
    pub(crate) salt: Option<u128>,
    pub(crate) first_try: Option<UnixMillis>,
    pub(crate) last_try: Option<UnixMillis>,
    /// How long the provider remembers the key.
    pub(crate) key_lifetime_ms: i64,
    /// How long a try can still take effect after it began.
    pub(crate) margin_ms: i64,
    /// JSON in a string. So `null` is a result, and no result can make the journal unreadable.
    pub(crate) result: Option<String>,
}

impl Step {
    pub(crate) fn new(kind: StepKind, name: &str) -> Self {
        Self {
            kind,
            name: name.to_owned(),
            input_digest: String::new(),
            salt: None,
            first_try: None,
            last_try: None,
            key_lifetime_ms: 0,
            margin_ms: 0,
            result: None,
        }
    }

    pub(crate) fn whole_run(margin: Duration) -> Self {
        Self {
            margin_ms: clock::to_millis(margin),
            ..Self::new(StepKind::Run, "run")
        }
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.kind == other.kind
            && self.name == other.name
            && self.input_digest == other.input_digest
    }

    /// A try that begins later may reach the provider after it has forgotten the key.
    pub(crate) fn retry_deadline(&self) -> UnixMillis {
        let window = self.key_lifetime_ms.saturating_sub(self.margin_ms).max(0);
        self.first_try.unwrap_or_default().saturating_add(window)
    }

    /// A first try in the future means that the clock was set back, so the age of the key is
    /// unknown.
    pub(crate) fn may_retry_at(&self, now: UnixMillis) -> bool {
        self.first_try
            .is_some_and(|first| (first..self.retry_deadline()).contains(&now))
    }
}

impl Journal {
    pub(crate) fn new(fingerprint: Fingerprint) -> Self {
        let content = Content {
            format: FORMAT_VERSION,
            ..Content::default()
        };
        Self {
            version: Token::unique(),
            fingerprint,
            caller: None,
            opened_at: None,
            read_at: 0,
            written_at: 0,
            content,
        }
    }

    pub(crate) fn read(entry: &JournalEntry) -> Result<Self, StoreError> {
        let content = serde_json::from_slice::<Content>(&entry.content).ok();
        let Some(content) = content.filter(|content| content.format == FORMAT_VERSION) else {
            return Err(StoreError::unreadable(
                "a journal cannot be read, because it is damaged or another version of this library wrote it",
            ));
        };
        let mut journal = Self {
            version: entry.version,
            fingerprint: entry.fingerprint,
            caller: entry.caller,
            opened_at: entry.opened_at,
            read_at: 0,
            written_at: 0,
            content,
        };
        journal.stamp(entry.written_at);
        journal.read_at = entry.read_at;
        Ok(journal)
    }

    /// Fills in the times that the write at `now` has left out.
    pub(crate) fn stamp(&mut self, now: UnixMillis) {
        self.opened_at.get_or_insert(now);
        self.written_at = now;
        self.read_at = now;
        for step in &mut self.content.steps {
            step.first_try.get_or_insert(now);
            step.last_try.get_or_insert(now);
        }
    }

    pub(crate) fn to_entry(&self) -> Entry {
        Entry::Journal(Box::new(JournalEntry {
            version: self.version,
            fingerprint: self.fingerprint,
            state: self.state(),
            caller: self.caller,
            // Serializing strings and integers cannot fail.
            content: serde_json::to_vec(&self.content).unwrap_or_default().into(),
            opened_at: self.opened_at,
            written_at: self.written_at,
            read_at: self.read_at,
        }))
    }

    /// Writes this journal with a new version, if the stored entry is the `expected` one.
    pub(crate) async fn replace(
        &mut self,
        store: &dyn Store,
        key: &StorageKey,
        expected: EntryVersion,
    ) -> Result<Swap, StoreError> {
        self.version = Token::unique();
        let swap = journals_of(store)?.swap(key, expected, Some(self.to_entry()), self.lifetime());
        match swap.await? {
            Swap::Written { at } => self.stamp(at),
            // The command was sent twice, because the first reply was lost.
            Swap::Rejected {
                stored: Some(Entry::Journal(stored)),
            } if stored.version == self.version => *self = Self::read(&stored)?,
            rejected @ Swap::Rejected { .. } => return Ok(rejected),
        }
        Ok(Swap::Written {
            at: self.written_at,
        })
    }

    fn state(&self) -> JournalState {
        let steps = &self.content.steps;
        if self.step_in_doubt().is_some() {
            JournalState::InDoubt
        } else if steps.iter().all(|step| step.kind == StepKind::Value) {
            JournalState::Empty
        } else {
            JournalState::Open
        }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.state().is_open()
    }

    pub(crate) fn lifetime(&self) -> Duration {
        if self.is_open() { Duration::MAX } else { WEEK }
    }

    pub(crate) fn age(&self) -> Duration {
        clock::from_millis(self.opened_at.map_or(0, |opened| self.read_at - opened))
    }

    pub(crate) fn step_in_doubt(&self) -> Option<&Step> {
        self.content
            .steps
            .last()
            .filter(|step| step.result.is_none())
    }

    pub(crate) fn is_whole_run_in_doubt(&self) -> bool {
        self.step_in_doubt()
            .is_some_and(|step| step.kind == StepKind::Run)
    }

    /// Removes the step that stands for the whole run, if there is one.
    pub(crate) fn remove_whole_run(&mut self) {
        self.content.steps.pop_if(|step| step.kind == StepKind::Run);
    }

    /// If the clock was set back behind the first try of a step in doubt, makes sure that its key
    /// stays expired when the clock catches up. The margin begins again with the next write.
    /// Returns true if the journal has changed.
    pub(crate) fn expire_future_try(&mut self) -> bool {
        let now = Some(self.read_at);
        let Some(step) = self.content.steps.last_mut() else {
            return false;
        };
        if step.result.is_some() || step.first_try <= now {
            return false;
        }
        step.key_lifetime_ms = 0;
        step.first_try = None;
        step.last_try = None;
        true
    }

    /// True if a step is in doubt and must not run again.
    pub(crate) fn needs_decision(&self) -> bool {
        self.step_in_doubt()
            .is_some_and(|step| !step.may_retry_at(self.read_at))
    }

    pub(crate) fn is_owned_by(&self, token: Token) -> bool {
        self.content.owner.map(Owner::token) == Some(token)
    }

    /// `None` if no lease runs. A write that lies more than a lease in the future counts as
    /// expired, so a clock that was set back does not keep the lease of a dead owner alive.
    pub(crate) fn lease_left(&self) -> Option<Duration> {
        let left = self.content.owner?.lease_ms - (self.read_at - self.written_at).abs();
        (left > 0).then(|| clock::from_millis(left))
    }

    /// True if no request is running and no call can still reach its provider.
    pub(crate) fn is_quiet(&self) -> bool {
        let is_recent = |step: &Step| {
            step.last_try
                .is_none_or(|last| self.read_at - last < step.margin_ms)
        };
        self.lease_left().is_none() && !self.step_in_doubt().is_some_and(is_recent)
    }

    /// Makes the provider keys of new steps differ from all earlier ones.
    pub(crate) fn randomize_salt(&mut self) {
        self.content.salt = Some(u128::from_be_bytes(*Token::unique().as_bytes()));
    }

    /// Returns the key of the call at `position`, as a UUID of version 8 (RFC 9562, section 5.8).
    /// The key does not depend on the fingerprint, so a changed payload cannot cause a second
    /// charge after the store has lost the journal.
    pub(crate) fn provider_key(
        &self,
        namespace: &str,
        key: &StorageKey,
        position: usize,
        step: &Step,
    ) -> String {
        let salt = match step.salt {
            Some(random) => format!("random {random}"),
            None => format!(
                "week {}",
                self.opened_at.unwrap_or(self.written_at) / clock::to_millis(WEEK)
            ),
        };
        let name = &step.name;
        let digest = Sha256::digest(format!(
            "idempotent step 1\n{namespace}\n{key}\n{salt}\n{position}\n{name}"
        ));
        let uuid =
            uuid::Builder::from_custom_bytes(digest.first_chunk().copied().unwrap_or_default());
        uuid.into_uuid().to_string()
    }
}

/// One unreadable journal must not hide all others, so a list reports it and goes on.
pub(crate) fn report_unlisted(key: &StorageKey, error: &StoreError) {
    tracing::error!(%key, %error, "an open journal is left out of the list: look at its entry in the store");
}
