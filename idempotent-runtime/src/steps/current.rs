//! What all kinds of steps do: match the journal, write to it, and read the result back.

use std::{error::Error, sync::Arc};

use axum::BoxError;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    attempt::{Attempt, StepEvent},
    error::{StepError, StepErrorKind},
};
use crate::{
    engine::Request,
    fingerprint::json_digest,
    spans::OutcomeSpan,
    store::{
        self, EntryVersion, StoreError, StoreErrorKind, Swap,
        journal::{Journal, Step, StepKind},
    },
};

/// A step as the handler asks for it.
pub(super) struct RequestedStep {
    step: Step,
    input_error: Option<serde_json::Error>,
}

pub(super) fn describe(
    kind: StepKind,
    name: &str,
    input: &(impl Serialize + ?Sized),
) -> RequestedStep {
    let mut step = Step::new(kind, name);
    let json = serde_json::to_vec(input);
    if let Ok(json) = &json {
        step.input_digest = const_hex::encode(json_digest(json));
    }
    RequestedStep {
        step,
        input_error: json.err(),
    }
}

/// The step that the handler has reached. Unless [`end`](Self::end) succeeds, it counts as failed.
pub(super) struct CurrentStep<'a> {
    attempt: &'a Attempt,
    pub(super) request: Arc<Request>,
    /// A working copy. The request gets it after the store has confirmed a write.
    pub(super) journal: Journal,
    /// The entry that the next write replaces.
    pub(super) expected: EntryVersion,
    pub(super) position: usize,
    pub(super) step: Step,
    pub(super) span: OutcomeSpan,
    /// True if an earlier attempt has stored the result.
    is_replay: bool,
}

impl<'a> CurrentStep<'a> {
    /// Checks that the step may run now, and finds what the journal has recorded about it.
    pub(super) fn begin(attempt: &'a Attempt, requested: RequestedStep) -> Result<Self, StepError> {
        let RequestedStep {
            mut step,
            input_error,
        } = requested;
        let mut progress = attempt.progress.lock();
        let Some(request) = progress.request.clone() else {
            return Err(without_claim(step.name));
        };
        request.begin_steps();
        let (mut journal, expected) = request.journal_for_step();
        if !journal.is_open() {
            journal.content.steps.clone_from(&progress.early_values);
        }
        if progress.reference.is_some() {
            journal
                .content
                .label
                .reference
                .clone_from(&progress.reference);
        }
        step.salt = journal.content.salt;
        let unfinished = progress
            .unfinished
            .get_or_insert_with(|| step.clone())
            .clone();
        let mut current = Self {
            span: OutcomeSpan::step(&request.span(), &step.name),
            is_replay: false,
            attempt,
            request,
            journal,
            expected,
            position: progress.position,
            step,
        };
        drop(progress);

        if let Some(error) = input_error {
            let message = "did not run, because its input cannot be serialized as JSON";
            return Err(current.error_from(StepErrorKind::Misuse, message, error));
        }
        if !unfinished.is_same(&current.step) {
            let message = format!(
                "did not run, because the step `{}` has failed or was dropped, and may have taken effect: return its error, repeat it with the same input, or use `no_effect_if` with `or_result`",
                unfinished.name
            );
            return Err(current.error(StepErrorKind::Misuse, &message));
        }
        if let Some(recorded) = current.journal.content.steps.get(current.position) {
            if !recorded.is_same(&current.step) {
                return Err(current.diverged(recorded));
            }
            current.step = recorded.clone();
            current.is_replay = current.has_result();
        }
        Ok(current)
    }

    pub(super) fn has_result(&self) -> bool {
        self.step.result.is_some()
    }

    /// Fails if this step would open a journal, and its caller has too many.
    pub(super) async fn check_limit(&self) -> Result<(), StepError> {
        // A salt shows that an operator has decided an earlier attempt, so this is a retry.
        if self.journal.is_open() || self.journal.content.salt.is_some() {
            return Ok(());
        }
        match self.request.engine.journal_limit.try_open(&self.request).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(self.error(
                StepErrorKind::TooManyJournals,
                "did not run, because its caller has too many unfinished requests: close abandoned journals, or raise `max_open_journals_per_caller`",
            )),
            Err(error) => Err(self.store_failed(error)),
        }
    }

    pub(super) fn set_result(&mut self, value: &impl Serialize) -> Result<(), StepError> {
        let json = serde_json::to_string(value).map_err(|error| {
            let message = "has a result that cannot be serialized as JSON: change its type";
            self.error_from(StepErrorKind::InvalidResult, message, error)
        })?;
        if json.len() > self.request.engine.settings.max_response_bytes {
            let message =
                "has a result that is too large: return less, or raise `max_response_bytes`";
            return Err(self.error(StepErrorKind::InvalidResult, message));
        }
        self.step.result = Some(json);
        Ok(())
    }

    pub(super) fn read_result<T: DeserializeOwned>(&self) -> Result<T, StepError> {
        serde_json::from_str(self.step.result.as_deref().unwrap_or_default()).map_err(|error| {
            let message = "has a result that cannot be read back from its JSON: change its type, or correct the result with a decision";
            self.error_from(StepErrorKind::InvalidResult, message, error)
        })
    }

    /// Puts the step into the working copy of the journal. Only the last step ever changes.
    pub(super) fn stage(&mut self) {
        self.journal.content.steps.truncate(self.position);
        self.journal.content.steps.push(self.step.clone());
    }

    /// Stores the step.
    pub(super) async fn write(&mut self) -> Result<(), StepError> {
        self.stage();
        self.write_journal().await
    }

    /// Removes the step from the store, because it had no effect.
    pub(super) async fn remove(&mut self) -> Result<(), StepError> {
        self.journal.content.steps.truncate(self.position);
        self.write_journal().await
    }

    async fn write_journal(&mut self) -> Result<(), StepError> {
        let request = &self.request;
        let swap = self
            .journal
            .replace(request.store(), &request.key, self.expected)
            .await;
        self.confirm(swap)
    }

    /// Handles the reply to a write of the journal.
    pub(super) fn confirm(&mut self, swap: store::Result<Swap>) -> Result<(), StepError> {
        let Swap::Written { at } = swap.map_err(|error| self.store_failed(error))? else {
            let message = "was not stored, because the journal has changed, or the lease has expired: a retry continues from the journal";
            return Err(self.error(StepErrorKind::LeaseLost, message));
        };
        self.journal.stamp(at);
        self.expected = EntryVersion::Journal {
            version: self.journal.version,
        };
        self.request.set_journal(self.journal.clone());
        if let Some(stamped) = self.journal.content.steps.get(self.position) {
            self.step = stamped.clone();
        }
        if self.has_result() {
            self.notify(StepEvent::ResultStored);
        }
        Ok(())
    }

    /// Returns the result to the handler, and lets the next step begin.
    pub(super) fn end<T: DeserializeOwned>(self) -> Result<T, StepError> {
        let value = self.read_result()?;
        self.span.record(if self.is_replay {
            "replayed"
        } else {
            "executed"
        });
        let mut progress = self.attempt.progress.lock();
        progress.unfinished = None;
        progress.position += 1;
        if !self.journal.is_open() {
            progress.early_values.push(self.step);
        }
        Ok(value)
    }

    pub(super) fn notify(&self, event: StepEvent<'_>) {
        self.attempt.notify(&self.step.name, event);
    }

    pub(super) fn failed(&self, error: impl Into<BoxError>) -> StepError {
        self.error_from(StepErrorKind::Failed, "has failed", error)
    }

    pub(super) fn store_failed(&self, error: StoreError) -> StepError {
        if error.kind() == StoreErrorKind::RolledBack {
            let message = "cannot commit its transaction";
            return self.error_from(StepErrorKind::Misuse, message, error);
        }
        self.request.policy.metrics.degraded("step");
        let message = "has stopped, because a command to the store has failed";
        self.error_from(StepErrorKind::StoreUnavailable, message, error)
    }

    fn diverged(&self, recorded: &Step) -> StepError {
        let difference = if recorded.name != self.step.name {
            format!("ran the step `{}` at this point", recorded.name)
        } else if recorded.kind != self.step.kind {
            format!("ran it as a step of the kind `{:?}`", recorded.kind)
        } else {
            "ran it with a different input".to_owned()
        };
        let message = format!(
            "did not run, because this retry has diverged: an earlier attempt {difference}. Read what can change between attempts in `steps.value`"
        );
        self.error(StepErrorKind::Diverged, &message)
    }

    pub(super) fn error(&self, kind: StepErrorKind, message: &str) -> StepError {
        self.report(kind, message, None)
    }

    fn error_from(
        &self,
        kind: StepErrorKind,
        message: &str,
        source: impl Into<BoxError>,
    ) -> StepError {
        self.report(kind, message, Some(source.into()))
    }

    fn report(&self, kind: StepErrorKind, message: &str, source: Option<BoxError>) -> StepError {
        let error = StepError {
            kind,
            step: self.step.name.clone(),
            message: message.to_owned(),
            source,
        };
        let key = self.request.key;
        let handler = self.request.policy.handler;
        if let StepErrorKind::Misuse | StepErrorKind::InvalidResult = kind {
            tracing::error!(%key, handler, error = error.source(), "{error}");
        } else {
            tracing::warn!(%key, handler, error = error.source(), "{error}");
        }
        self.span.record_failure(tracing::field::debug(kind));
        self.notify(StepEvent::Error(&error));
        error
    }
}

fn without_claim(step: String) -> StepError {
    let message = "did not run, because no idempotency key guards it: add `#[idempotent]` to the handler, make `Steps` one of its arguments, and run all steps before it returns. GET requests are not guarded without the option `key`";
    let error = StepError {
        kind: StepErrorKind::Misuse,
        step,
        message: message.to_owned(),
        source: None,
    };
    tracing::error!("{error}");
    error
}
