//! The decisions of an operator.

use std::{sync::Arc, time::Duration};

use axum::http::{HeaderValue, StatusCode, header};
use serde::de::IgnoredAny;
use serde_json::Value;

use super::{
    OperatorHandle, conflict,
    control_version::{ControlChange, ControlVersion},
    journal_version::JournalVersion,
    open_journal::open_journal,
    require_written,
    unknown_outcome::unknown_outcome,
};
use crate::{
    error::{Error, ErrorKind},
    journal::{Journal, WEEK},
    key::StorageKey,
    record::{Record, Token},
    store::{Entry, Store, Swap, journals_of},
};

/// What an operator has found out about an open journal.
///
/// Results and bodies are JSON text, and are stored as they are written. So a number keeps all its
/// digits.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Decision {
    /// The last step had this result. Write the JSON of the value that the step would have
    /// returned. If the call has `skip_after`, write only the inner value, without the `Result`
    /// that `skip_after` adds. The workflow continues after this step.
    ///
    /// **This is the last of the journal's [`steps`](super::OpenJournal::steps), which need not be
    /// the [failing step](super::WorkflowStatus::failing_step).** A step that has failed without an
    /// effect is not stored, so this decision would replace the result of the step before it.
    ///
    /// If the JSON has the wrong type, each attempt fails at this step, and no further step runs.
    /// Decide again to correct the result, which also removes the last error.
    ///
    /// The workflow also stops if the JSON has a field that the result's type does not have, until
    /// another decision corrects the result.
    ///
    /// A [wait](crate::workflow::Steps::wait) accepts a result only while its workflow is
    /// [paused](OperatorHandle::pause). Write the value that its check would have returned inside
    /// `Some`. **The wait then never checks again, but the customer may still pay.** End the
    /// payment at the provider first.
    ///
    /// For a request [without a workflow](super::StepKind::Run), this is the same as `Close` with
    /// a 200, and is rejected in the same cases.
    #[non_exhaustive]
    StepResult {
        /// The result of the step, as JSON.
        result: String,
    },
    /// The step in doubt had no effect, and is removed from the journal. The workflow runs it
    /// again with a new provider key, or skips it. Without a workflow, the key becomes free.
    ///
    /// **If this is wrong, the effect happens twice.** A provider's search can lag, so it may not
    /// yet show a call that did take effect.
    NoEffect,
    /// Ends the request. Retries get this response for a week, and no further step runs. This is
    /// rejected while a call of a workflow is in doubt. With
    /// [encryption](crate::guide::encryption), it is also rejected if the handler has sent `COMMIT`
    /// itself.
    ///
    /// **This refunds nothing and frees no stock.** For a workflow it is the last resort: try
    /// [`cancel`](OperatorHandle::cancel) first. If you refund by hand, do so only after you have
    /// closed the journal, because until then the workflow can still continue. Closing also ends a
    /// wait, so cancel the payment at its provider first, or the customer can still pay.
    #[non_exhaustive]
    Close {
        /// The status of the response.
        status: StatusCode,
        /// The body, which is sent as `application/json`.
        json: String,
    },
}

impl Decision {
    /// Returns the decision that the last step had this [result](Self::StepResult).
    #[must_use]
    pub fn step_result(result: impl Into<Value>) -> Self {
        Self::step_result_json(result.into().to_string())
    }

    /// Like [`step_result`](Self::step_result), with JSON text. A [`Value`] would round a number
    /// that does not fit into 64 bits.
    ///
    /// ```
    /// # use idempotent_runtime::operator::Decision;
    /// assert_eq!(
    ///     Decision::step_result_json(r#""ch_1""#),
    ///     Decision::step_result("ch_1")
    /// );
    /// let balance = Decision::step_result_json("25000000000000000001");
    /// ```
    #[must_use]
    pub fn step_result_json(json: impl Into<String>) -> Self {
        Self::StepResult {
            result: json.into(),
        }
    }

    /// Returns a decision to [close](Self::Close) the journal with this response.
    #[must_use]
    pub fn close(status: StatusCode, body: impl Into<Value>) -> Self {
        Self::close_json(status, body.into().to_string())
    }

    /// Like [`close`](Self::close), with the body as JSON text.
    #[must_use]
    pub fn close_json(status: StatusCode, json: impl Into<String>) -> Self {
        Self::Close {
            status,
            json: json.into(),
        }
    }

    fn check_json(&self) -> Result<(), Error> {
        if let Self::StepResult { result: json } | Self::Close { json, .. } = self
            && let Err(error) = serde_json::from_str::<IgnoredAny>(json)
        {
            let invalid = Error::new(ErrorKind::InvalidArgument, "the decision is not valid JSON");
            // For a bare word, the parser would only say "expected value".
            return Err(if json.trim_start().starts_with(['{', '[', '"']) {
                invalid
                    .with_source(error)
                    .with_advice("Nothing was changed")
            } else {
                invalid.with_advice("Nothing was changed: write text in double quotes")
            });
        }
        Ok(())
    }
}

impl OperatorHandle<'_> {
    /// Applies `decision` to the journal with this id, if the journal still has this
    /// [version](super::OpenJournal::version). If two decisions name the same version, exactly one
    /// succeeds. Every decision is logged. A workflow then continues by itself, unless it is
    /// paused.
    ///
    /// # Errors
    ///
    /// - [`Conflict`](ErrorKind::Conflict): an attempt or another decision came first.
    /// - [`InvalidArgument`](ErrorKind::InvalidArgument): the decision does not fit the journal,
    ///   or its JSON is not valid.
    /// - [`Store`](ErrorKind::Store): the store cannot be used, or has no journals. The decision
    ///   may still have been stored, so check with [`find`](Self::find).
    pub async fn decide(
        self,
        id: StorageKey,
        version: JournalVersion,
        decision: Decision,
    ) -> Result<(), Error> {
        self.apply_decision(id, version, decision).await?;
        Ok(())
    }

    /// Like [`decide`](Self::decide). Returns `None` unless a workflow is open after the decision.
    pub(crate) async fn apply_decision(
        self,
        id: StorageKey,
        version: JournalVersion,
        decision: Decision,
    ) -> Result<Option<ControlChange>, Error> {
        // Results and bodies can contain personal data, so they are not logged.
        let summary = match &decision {
            Decision::StepResult { .. } => "step result".to_owned(),
            Decision::NoEffect => "no effect".to_owned(),
            Decision::Close { status, .. } => format!("close with {status}"),
        };
        let mut reference = None;
        let decided = async {
            decision.check_json()?;
            let snapshot = self.read_stores(id).await;
            let mut entries = snapshot.entries.into_iter();
            let (store, entry) = entries
                .find(|(_, entry)| entry.token() == version.0)
                .ok_or_else(|| snapshot.failure.unwrap_or_else(|| conflict(id)))?;
            let margin = self.runtime.settings().workflows.call_margin();
            let mut step = None;
            let change = if let Some(journal) = open_journal(&entry)?.filter(Journal::is_quiet) {
                step = journal.content.steps.last().map(|step| step.name.clone());
                reference.clone_from(&journal.content.label.reference);
                decide_workflow(store, id, &entry, journal, decision).await?
            } else if unknown_outcome(id, &entry, margin).is_some_and(|it| it.version.is_some()) {
                decide_request(store, id, &entry, decision).await?;
                None
            } else {
                return Err(conflict(id));
            };
            tracing::info!(
                key = %id,
                %version,
                reference,
                step,
                decision = summary,
                "an operator has decided a journal"
            );
            Ok(change)
        };
        decided.await.inspect_err(|error| {
            tracing::warn!(
                key = %id,
                %version,
                reference,
                decision = summary,
                ?error,
                "a decision about a journal has failed"
            );
        })
    }
}

/// Decides the unknown outcome of a request without a workflow.
async fn decide_request(
    store: &dyn Store,
    id: StorageKey,
    entry: &Entry,
    decision: Decision,
) -> Result<(), Error> {
    let (status, body) = match decision {
        Decision::Close { status, json } => (status, json),
        Decision::StepResult { result } => (StatusCode::OK, result),
        Decision::NoEffect => {
            let deleted = journals_of(store)?.swap(&id, entry.version(), None, Duration::ZERO);
            return require_written(id, &deleted.await?);
        }
    };
    if entry.fingerprint().is_hidden() {
        let message = format!(
            "the request {id} cannot get a response, because its handler has committed by hand, and \
             with encryption its claim does not show which payload it had. If the request has \
             taken effect, leave it: its retries get a 409 until its retention ends"
        );
        return Err(Error::new(ErrorKind::InvalidArgument, message));
    }
    close(store, id, entry, status, body, None).await
}

async fn decide_workflow(
    store: &dyn Store,
    id: StorageKey,
    entry: &Entry,
    mut journal: Journal,
    decision: Decision,
) -> Result<Option<ControlChange>, Error> {
    let before = ControlVersion::of(&journal);
    let invalid = |message| Err(Error::new(ErrorKind::InvalidArgument, message));
    match decision {
        Decision::Close { status, json } => {
            if let Some(step) = journal.step_in_doubt() {
                return invalid(format!(
                    "the journal {id} cannot be closed, because its step `{}` is in doubt: ask the \
                     provider, and decide this step first",
                    step.name
                ));
            }
            close(store, id, entry, status, json, Some(journal.to_closed())).await?;
            return Ok(None);
        }
        Decision::StepResult { result } => {
            if let Some(step) = journal.waiting_step()
                && !journal.is_paused()
            {
                return invalid(format!(
                    "the step `{}` of {id} is a wait, which its check should end: end the payment \
                     at the provider, or pause the workflow before you enter a result",
                    step.name
                ));
            }
            if !journal.decide_result(result) {
                return invalid(format!(
                    "the journal {id} has no step, or its last step was skipped: cancel the \
                     workflow, or close the journal"
                ));
            }
        }
        Decision::NoEffect => {
            if !journal.decide_no_effect() {
                return invalid(format!(
                    "no step of {id} is in doubt: correct the last result, or cancel the workflow"
                ));
            }
        }
    }
    require_written(id, &journal.replace(store, &id, entry.version()).await?)?;
    let after = ControlVersion::of(&journal);
    Ok(Some(ControlChange { before, after }))
}

async fn close(
    store: &dyn Store,
    id: StorageKey,
    entry: &Entry,
    status: StatusCode,
    body: String,
    closed_journal: Option<String>,
) -> Result<(), Error> {
    if status.is_informational() {
        let message = format!("{status} is not a final response: choose a status of 200 or more");
        return Err(Error::new(ErrorKind::InvalidArgument, message));
    }
    let headers = [(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/json"),
    )];
    let mut record =
        Record::new(*entry.fingerprint(), status, headers, Some(body.into())).ending_now();
    record.journal = closed_journal;
    record.is_by_operator = true;
    let token = Token::unique();
    let new = Entry::Record {
        token,
        record: Arc::new(record),
    };
    match journals_of(store)?
        .swap(&id, entry.version(), Some(new), WEEK)
        .await?
    {
        // The command was sent twice, because the first reply was lost.
        Swap::Rejected {
            stored: Some(stored),
        } if stored.token() == token => Ok(()),
        swap => require_written(id, &swap),
    }
}
