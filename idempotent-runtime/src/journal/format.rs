//! The frozen format of a journal: its owner, its label, its workflow and its steps. Stores keep
//! this as JSON. `step.rs` has the format of a step.
//!
//! All times come from the clock of the store. A writer leaves a time out to say "now", and the
//! reader fills in the time of that write. So the clock costs no round trip.
//!
//! If the input and the results are large, a first line has the same JSON without them. Lists read
//! only this summary.
//!
//! Each write replaces the whole journal, so fields that have their default are left out. A journal
//! with an unknown field is unreadable: otherwise an older version of the library would delete this
//! field. A later version can add its fields to the [`Notes`] instead.

use std::{fmt, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    Journal,
    notes::{Notes, read_notes},
    step::{SharedStep, read_steps, write_steps},
};
use crate::{
    clock::{self, UnixMillis},
    error::StoreError,
    record::Token,
    store::format::is_default,
};

pub(super) const FORMAT_VERSION: u32 = 1;
/// A caller may choose its subject or its reference, and must not be able to fill the list.
const MAX_LABEL_CHARS: usize = 256;
/// A journal whose input and results have more bytes gets a summary.
const MAX_LISTED_DATA_BYTES: usize = 4096;

/// The steps come first, because PostgreSQL leaves the unchanged end of a row out of its WAL.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(Debug))]
pub(crate) struct Content {
    pub(super) format: u32,
    #[serde(serialize_with = "write_steps", deserialize_with = "read_steps")]
    pub(crate) steps: Vec<SharedStep>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) owner: Option<Owner>,
    /// Replaces the number of the week in new provider keys, after an operator has given up the old
    /// keys.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) salt: Option<u128>,
    pub(crate) label: JournalLabel,
    /// `None` in an empty journal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) workflow: Option<StoredWorkflow>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "read_notes")]
    pub(super) notes: Option<Notes>,
}

#[cfg(feature = "workflow")]
impl Content {
    /// Call this before this journal replaces the `empty` one.
    pub(crate) fn inherit(&mut self, empty: &Self) {
        self.salt = empty.salt;
        self.notes.clone_from(&empty.notes);
    }

    /// True if the JSON has at least `max_bytes`. Notes do not count, because they must not park a
    /// workflow.
    pub(crate) fn is_full(&self, max_bytes: usize) -> bool {
        let notes = self.notes.as_ref().map_or(0, Notes::field_bytes);
        crate::json::is_longer(self, max_bytes + notes - 1)
    }
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(Debug))]
pub(crate) struct Owner {
    token: u128,
    /// Counts from the last write. 0 if another writer has found the lease ended. Then the owner can
    /// only store what it knows, and leave.
    pub(super) lease_ms: i64,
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

/// Tells an operator which request a journal belongs to. A subject or a reference of more than 256
/// characters is cut off, and ends with `…`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct JournalLabel {
    /// The method and the route, such as `POST /orders/{id}`. For a handler without a route, the
    /// name of the handler follows the method. For a workflow without a request, the route is
    /// `start`.
    pub route: String,
    /// The name of the caller, if it has a [`Subject`](crate::Subject).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// The value of [`Steps::set_reference`](crate::workflow::Steps::set_reference).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reference: Option<String>,
    /// The id that was passed to [`start`](crate::IdempotencyRuntime::start). `None` for a request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_id: Option<String>,
}

/// Shows only the route, because the other fields can contain personal data.
impl fmt::Debug for JournalLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JournalLabel")
            .field("route", &self.route)
            .finish_non_exhaustive()
    }
}

impl JournalLabel {
    /// Returns a subject or a reference as a label keeps it.
    pub(crate) fn text(text: &str) -> String {
        shorten(text, MAX_LABEL_CHARS)
    }
}

/// Returns at most `max_chars` characters. The last one is `…` if the text was longer.
pub(crate) fn shorten(text: &str, max_chars: usize) -> String {
    if text.chars().nth(max_chars).is_none() {
        return text.to_owned();
    }
    text.chars().take(max_chars - 1).chain(['…']).collect()
}

/// A workflow, and how its attempts have ended.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(Debug))]
pub(crate) struct StoredWorkflow {
    pub(crate) name: String,
    /// JSON in a string, so that no input can make the journal unreadable.
    pub(crate) input: String,
    /// The `lease` of the handler.
    pub(crate) lease_ms: i64,
    /// How many attempts in a row have lost their lease without storing a result or an error.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) lost_attempts: u32,
    /// The failed attempts since the last stored result.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) failures: u32,
    /// Counts from the end of the owner's lease, or from the last write if there is no owner.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) backoff_ms: i64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) last_error: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) parked: Option<ParkReason>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) is_paused: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) is_cancelled: bool,
    /// True if a wake-up has found an owner, whose check may have begun too early to see the change.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) is_woken: bool,
    /// How many more checks follow soon, because the last wake-up may have come before the change
    /// that it reports could be read.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) early_checks: u32,
    /// How much of the time since the opening does not make the workflow late. In a wait, this
    /// reaches until the next check.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) idle_ms: i64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) idle_until: Option<IdleUntil>,
}

/// The write up to which a workflow is idle. Then `skip_after` begins to count.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(test, derive(Debug))]
pub(crate) enum IdleUntil {
    /// The workflow was started without a request.
    FirstStep,
    /// A check of the last step has said "not yet".
    EndOfWait,
}

impl StoredWorkflow {
    /// True if neither the worker nor a retry may continue the workflow.
    pub(crate) fn waits_for_operator(&self) -> bool {
        self.is_paused || self.parked.is_some()
    }

    /// The step at which the last attempt has failed, unless a result was stored since. A step that
    /// had no effect is removed from the journal, and a field for its name would make the journal
    /// unreadable for version 0.2. So the name comes from the message of the `StepError`.
    pub(crate) fn failing_step(&self) -> Option<&str> {
        let error = self.last_error.as_deref().filter(|_| self.failures > 0)?;
        let (name, _) = error.strip_prefix("the step `")?.split_once("` ")?;
        Some(name)
    }
}

/// Why a workflow does not continue by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ParkReason {
    /// A call may have taken effect, and must not be sent again: its provider has no keys or may
    /// have forgotten the key, or the workflow is cancelled. Ask the provider, and
    /// [decide](crate::operator::OperatorHandle::decide).
    NeedsDecision,
    /// The journal has reached
    /// [`max_journal_steps`](crate::workflow::WorkflowSettings::max_journal_steps) or
    /// [`max_journal_bytes`](crate::workflow::WorkflowSettings::max_journal_bytes). Raise the
    /// limit, and [resume](crate::operator::OperatorHandle::resume).
    JournalFull,
}

/// What the record that closes a journal keeps of it. The input, the digests of the steps and the
/// last error are not kept.
#[derive(Serialize, Deserialize)]
pub(crate) struct ClosedContent {
    pub(crate) label: JournalLabel,
    pub(crate) workflow: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) is_cancelled: bool,
    pub(crate) opened_at: UnixMillis,
    #[serde(serialize_with = "write_steps", deserialize_with = "read_steps")]
    pub(crate) steps: Vec<SharedStep>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "read_notes")]
    notes: Option<Notes>,
}

impl ClosedContent {
    pub(crate) fn read(json: &str) -> Result<Self, StoreError> {
        serde_json::from_str(json).map_err(|_| unreadable())
    }
}

impl Journal {
    /// The JSON, after its summary if it needs one. There, the input and the results are empty.
    pub(super) fn to_lines(&self) -> Bytes {
        let Content {
            steps, workflow, ..
        } = &self.content;
        let input_bytes = workflow.as_ref().map_or(0, |workflow| workflow.input.len());
        let data_bytes = input_bytes + steps.iter().map(SharedStep::result_bytes).sum::<usize>();
        let mut lines = Vec::with_capacity(data_bytes + 256 * (steps.len() + 2));
        // Serializing strings and integers cannot fail.
        if data_bytes > MAX_LISTED_DATA_BYTES {
            drop(serde_json::to_writer(&mut lines, &self.summary()));
            lines.push(b'\n');
        }
        drop(serde_json::to_writer(&mut lines, &self.content));
        lines.into()
    }

    fn summary(&self) -> Content {
        let content = &self.content;
        let mut workflow = content.workflow.clone();
        if let Some(workflow) = &mut workflow {
            workflow.input.clear();
        }
        Content {
            steps: content
                .steps
                .iter()
                .map(|step| step.summary().clone())
                .collect(),
            label: content.label.clone(),
            workflow,
            notes: content.notes.clone(),
            ..*content
        }
    }

    /// Returns the JSON of [`ClosedContent`].
    pub(crate) fn to_closed(&self) -> String {
        let workflow = self.content.workflow.as_ref();
        let mut closed = ClosedContent {
            label: self.content.label.clone(),
            workflow: workflow
                .map(|workflow| workflow.name.clone())
                .unwrap_or_default(),
            is_cancelled: workflow.is_some_and(|workflow| workflow.is_cancelled),
            opened_at: self.opened_at.unwrap_or_else(clock::unix_millis),
            steps: self.content.steps.clone(),
            notes: self.content.notes.clone(),
        };
        for step in &mut closed.steps {
            step.make_mut().input_digest.clear();
        }
        serde_json::to_string(&closed).unwrap_or_default()
    }
}

pub(super) fn unreadable() -> StoreError {
    StoreError::unreadable(
        "a journal cannot be read, because it is damaged, another version of this library wrote \
         it, or this replica cannot decrypt it",
    )
}
