//! An open journal, as an operator sees it.

use std::{
    fmt,
    str::FromStr,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{
    clock::{self, UnixMillis},
    error::{Error, ErrorKind, StoreError},
    record::Token,
    runtime::IdempotencyRuntime,
    storage_key::StorageKey,
    store::{
        Entry, Journals,
        journal::{Journal, JournalLabel, Step, StepKind},
    },
};

/// A request that has had an effect, or may have had one, and has no final response. All times are
/// on the clock of the store.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct OpenJournal {
    /// The id of the request.
    pub id: StorageKey,
    /// The version for [`decide`](IdempotencyRuntime::decide). `None` while a request is running,
    /// and until `call_timeout` and `call_grace_period` have passed since the last try of a step in
    /// doubt.
    pub version: Option<JournalVersion>,
    /// The route, the subject and the reference.
    pub label: JournalLabel,
    /// When the first effect began.
    pub opened_at: SystemTime,
    /// The time since `opened_at`.
    pub age: Duration,
    /// True while a request holds the lease. After a crash, this lasts until the lease expires.
    pub is_running: bool,
    /// The steps in their order. There is at least one.
    pub steps: Vec<RecordedStep>,
}

/// One step of an [`OpenJournal`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordedStep {
    /// The name that the handler has given the step.
    pub name: String,
    /// Which method of `Steps` has recorded the step.
    pub kind: StepKind,
    /// The idempotency key that the provider got. Only a call has one.
    pub provider_key: Option<String>,
    /// When the step was first stored. A call is stored before it begins.
    pub first_try: SystemTime,
    /// When the last try of a call began. For other steps, when the step was stored.
    pub last_try: SystemTime,
    /// Until this time, a retry repeats a call in doubt. After it, only a decision helps. `None` if
    /// the step is not in doubt.
    pub retry_deadline: Option<SystemTime>,
    /// Until this time the last try can still reach the provider, so no decision is accepted.
    /// `None` if the step is not in doubt.
    pub decidable_at: Option<SystemTime>,
    /// The result. `None` means that the step is in doubt.
    pub result: Option<Value>,
}

/// The version of a journal. It round-trips through `Display` and `FromStr`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JournalVersion(pub(super) Token);

impl fmt::Display for JournalVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", const_hex::display(self.0.as_bytes()))
    }
}

impl FromStr for JournalVersion {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let bytes = const_hex::decode_to_array(text).map_err(|_| {
            let message = "a version has 32 hexadecimal digits: copy it from the journal";
            Error::new(ErrorKind::InvalidArgument, message)
        })?;
        Ok(Self(Token::from_bytes(bytes)))
    }
}

impl OpenJournal {
    /// Returns the last step if it has no result.
    #[must_use]
    pub fn step_in_doubt(&self) -> Option<&RecordedStep> {
        self.steps.last().filter(|step| step.result.is_none())
    }

    /// Returns the result of the last step with this name, or `None` if there is no such step.
    ///
    /// # Errors
    ///
    /// [`InvalidArgument`](ErrorKind::InvalidArgument): the step is in doubt, or its result is not
    /// a `T`.
    pub fn result<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Error> {
        let Some(step) = self.steps.iter().rfind(|step| step.name == name) else {
            return Ok(None);
        };
        let problem = match step.result.as_ref().map(T::deserialize) {
            Some(Ok(result)) => return Ok(Some(result)),
            Some(Err(error)) => format!("has a result of another type: {error}"),
            None => "is in doubt: decide it first".to_owned(),
        };
        let message = format!("the step `{name}` of {} {problem}", self.id);
        Err(Error::new(ErrorKind::InvalidArgument, message))
    }

    pub(super) fn new(namespace: &str, id: StorageKey, journal: &Journal) -> Self {
        let recorded = |(position, step): (usize, &Step)| RecordedStep {
            name: step.name.clone(),
            kind: step.kind,
            provider_key: (step.kind == StepKind::Call)
                .then(|| journal.provider_key(namespace, &id, position, step)),
            first_try: time(step.first_try),
            last_try: time(step.last_try),
            retry_deadline: step
                .result
                .is_none()
                .then(|| time(Some(step.retry_deadline()))),
            decidable_at: step.result.is_none().then(|| {
                time(
                    step.last_try
                        .map(|last| last.saturating_add(step.margin_ms)),
                )
            }),
            // JSON that is nested too deeply for `Value` is shown as a string.
            result: step
                .result
                .as_deref()
                .map(|json| json.parse().unwrap_or_else(|_| json.into())),
        };
        Self {
            id,
            version: journal
                .is_quiet()
                .then_some(JournalVersion(journal.version)),
            label: journal.content.label.clone(),
            opened_at: time(journal.opened_at),
            age: journal.age(),
            is_running: journal.lease_left().is_some(),
            steps: journal
                .content
                .steps
                .iter()
                .enumerate()
                .map(recorded)
                .collect(),
        }
    }
}

fn time(millis: Option<UnixMillis>) -> SystemTime {
    /// The end of the year 9999, for a `key_lifetime` that stands for "for ever".
    const LATEST: UnixMillis = 253_402_300_799_000;
    UNIX_EPOCH + clock::from_millis(millis.unwrap_or_default().min(LATEST))
}

/// Returns the open journal in an entry. The claim of a transaction that was committed by hand,
/// and the record of an unknown outcome, are shown as journals too. A call of such a run can still
/// reach its provider within `call_margin`.
pub(super) fn open_journal(
    entry: &Entry,
    call_margin: Duration,
) -> Result<Option<Journal>, StoreError> {
    let (ended, margin) = match entry {
        Entry::Journal(entry) => return Ok(Some(Journal::read(entry)?).filter(Journal::is_open)),
        // A claim does not say when it has expired, so a margin would never end.
        Entry::Claim(claim) if claim.lease.is_zero() => (clock::unix_millis(), Duration::ZERO),
        Entry::Record { record, .. } if record.response().is_none() => {
            let ended = Duration::from_secs(record.completed_at_secs);
            // The time of a record is rounded down to seconds.
            (
                clock::to_millis(ended),
                call_margin + Duration::from_secs(1),
            )
        }
        _ => return Ok(None),
    };
    let mut journal = Journal::new(*entry.fingerprint());
    journal.version = entry.token();
    journal.content.steps.push(Step::whole_run(margin));
    journal.stamp(ended);
    journal.read_at = clock::pausable_unix_millis().max(ended);
    Ok(Some(journal))
}

impl IdempotencyRuntime {
    /// Reads the open journal with this id. Returns `None` if the request has finished, or has had
    /// no effect.
    ///
    /// This also finds an unknown outcome in a store without journals, or after a timeout below the
    /// layer. Its label is empty, and after a crash its times are those of this call.
    ///
    /// # Errors
    ///
    /// [`Store`](ErrorKind::Store): a store cannot be used, or the entry cannot be read.
    pub async fn journal(&self, id: StorageKey) -> Result<Option<OpenJournal>, Error> {
        for (store, entry) in self.entries(id).await? {
            if let Some(journal) = open_journal(&entry, self.inner.settings.call_margin())? {
                let namespace = store.journals().map_or("", Journals::namespace);
                return Ok(Some(OpenJournal::new(namespace, id, &journal)));
            }
        }
        Ok(None)
    }
}
