//! What all kinds of steps do: match the journal, write to it, and read the result back.

use std::any::type_name;

use axum::BoxError;
use serde::{Serialize, de::DeserializeOwned};
use tokio::task::yield_now;
use tracing::Instrument as _;

use super::{
    Steps,
    attempt::{KnownOutcome, Origin},
    error::{AttemptFailure, FailureKind, StepError, StepErrorKind},
    json::{ResultError, drops_field, write_result},
    registry::Point,
    shape::expected_shape,
};
use crate::{
    error::with_sources,
    journal::{Journal, Step, StepKind, StepState},
    json::{self, MAX_INPUT_BYTES, WriteError, json_digest},
    store::{self, StoreError, StoreErrorKind, Swap},
    task_context::{StepSafety, TaskContext},
    telemetry::spans::OutcomeSpan,
};

/// After this many steps, an attempt yields before each further one. A store in memory answers at
/// once, so a long workflow would otherwise block its thread.
const STEPS_WITHOUT_YIELD: usize = 16;

/// The step that the workflow asks for, before it is compared with the journal.
pub(super) struct RequestedStep {
    pub(super) step: Step,
    input_error: Option<WriteError>,
}

impl RequestedStep {
    pub(super) fn new(
        steps: &Steps,
        kind: StepKind,
        name: &str,
        input: &(impl Serialize + ?Sized),
    ) -> Self {
        let mut step = Step::new(kind, name);
        // Once its journal is stored, a workflow may have had an effect, and must be able to end.
        let is_stored = steps.journal.is_stored();
        let limit = if is_stored {
            usize::MAX
        } else {
            MAX_INPUT_BYTES
        };
        let json = json::write(input, limit);
        if let Ok(json) = &json {
            step.input_digest = const_hex::encode(json_digest(json.as_bytes()));
        }
        Self {
            step,
            input_error: json.err(),
        }
    }
}

/// The step that the workflow has reached. Unless [`end`](Self::end) is called, it counts as
/// failed.
pub(super) struct CurrentStep<'a> {
    pub(super) steps: &'a mut Steps,
    /// A working copy. The journal gets it after the store has confirmed a write.
    pub(super) step: Step,
    pub(super) span: OutcomeSpan,
    /// True if an earlier attempt has stored how the step has ended.
    pub(super) is_replay: bool,
}

impl<'a> CurrentStep<'a> {
    /// Checks that the step may run now, and finds what the journal has recorded about it.
    pub(super) async fn begin(
        steps: &'a mut Steps,
        requested: RequestedStep,
    ) -> Result<Self, StepError> {
        if steps.position >= STEPS_WITHOUT_YIELD {
            yield_now().await;
        }
        let RequestedStep {
            mut step,
            input_error,
        } = requested;
        step.salt = steps.journal.content.salt;
        let unfinished = steps.unfinished.get_or_insert_with(|| step.clone()).clone();
        let mut recorded = steps
            .journal
            .content
            .steps
            .get(steps.position)
            .map(|step| Step::clone(step));
        let mut current = Self {
            span: OutcomeSpan::step(&steps.request.span(), &step.name),
            is_replay: false,
            steps,
            step,
        };
        let is_waiting = current
            .steps
            .failure
            .as_ref()
            .is_some_and(AttemptFailure::is_waiting);
        if is_waiting || !unfinished.is_same(&current.step) {
            let reason = if is_waiting {
                "has no result yet: return its error with `?`"
            } else {
                "has failed or was dropped, and may have taken effect: return its error, repeat it \
                 with the same input, or use `no_effect_if` with `or_result`"
            };
            let name = &unfinished.name;
            let message = format!("did not run, because the step `{name}` {reason}");
            // The first error decides whether the journal is parked, and tells operators the cause.
            let first = current.steps.failure.take();
            let error = current.error(StepErrorKind::Misuse, &message);
            if first.is_some() {
                tracing::error!(key = %current.steps.request.key, "{error}");
                current.steps.failure = first;
            }
            return Err(error);
        }
        current.steps.failure = None;
        if let Some(error) = input_error {
            return Err(current.reject_input(error));
        }
        // Earlier versions of this library have stored only the digests of calls.
        if let Some(recorded) = recorded
            .as_mut()
            .filter(|step| step.input_digest.is_empty())
        {
            recorded.input_digest.clone_from(&current.step.input_digest);
        }
        match recorded {
            Some(recorded) if !recorded.is_same(&current.step) => {
                return Err(current.diverged(&recorded));
            }
            Some(recorded) => {
                current.is_replay = recorded.has_ended();
                current.step = recorded;
            }
            None => current.check_limits()?,
        }
        let attempt = &current.steps.attempt;
        if !current.is_replay
            && attempt.origin == Origin::Worker
            && attempt.registry.shutdown.is_cancelled()
        {
            return Err(current.error(
                StepErrorKind::ShuttingDown,
                "did not run, because of a shutdown",
            ));
        }
        Ok(current)
    }

    fn reject_input(&mut self, error: WriteError) -> StepError {
        match error {
            WriteError::TooLarge => {
                let message = "did not run, because its input is larger than 32 MiB as JSON: pass \
                    an id or a digest of the data as the input";
                self.error(StepErrorKind::Misuse, message)
            }
            WriteError::Unserializable(error) => {
                let message = "did not run, because its input cannot be serialized as JSON";
                self.error_from(StepErrorKind::Misuse, message, error)
            }
        }
    }

    /// The limits are checked only before a new step, so that they never reject a result.
    fn check_limits(&mut self) -> Result<(), StepError> {
        let Steps {
            journal, request, ..
        } = &*self.steps;
        let settings = &request.engine.settings;
        let limit = if journal.content.steps.len() >= settings.workflows.max_journal_steps {
            "max_journal_steps"
        } else if journal
            .content
            .is_full(settings.workflows.max_journal_bytes)
        {
            "max_journal_bytes"
        } else {
            return Ok(());
        };
        // A journal that is not stored yet cannot be parked.
        let kind = if self.steps.journal.is_stored() {
            StepErrorKind::JournalFull
        } else {
            StepErrorKind::Misuse
        };
        Err(self.error(
            kind,
            &format!("did not run, because the journal is full: raise `{limit}`"),
        ))
    }

    /// Runs the application's code for this step in its span, and lets the client know about it.
    pub(super) fn scope<F: Future>(&self, code: F) -> impl Future<Output = F::Output> + use<F> {
        self.scope_with(StepSafety::Repeatable, code)
    }

    pub(super) fn scope_with<F: Future>(
        &self,
        safety: StepSafety,
        code: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let name = self.step.name.clone();
        let context = TaskContext::Step { name, safety };
        context.scope(code).instrument(self.span.handle())
    }

    pub(super) fn set_result<T: Serialize + DeserializeOwned>(
        &mut self,
        value: &T,
    ) -> Result<(), StepError> {
        let limit = self.steps.request.engine.settings.max_response_bytes;
        let kind = StepErrorKind::InvalidResult;
        let json = write_result(value, limit).map_err(|error| match error {
            ResultError::Unwritten(WriteError::TooLarge) => {
                let message =
                    "has a result that is too large: return less, or raise `max_response_bytes`";
                self.error(kind, message)
            }
            ResultError::Unwritten(WriteError::Unserializable(error)) => {
                let message = "has a result that cannot be serialized as JSON: change its type";
                self.error_from(kind, message, error)
            }
            ResultError::Changed(changed) => self.error(
                kind,
                &format!("has a result that cannot be stored: {changed}"),
            ),
        })?;
        self.step.state = StepState::Result(json);
        Ok(())
    }

    pub(super) fn read_result<T: Serialize + DeserializeOwned>(&mut self) -> Result<T, StepError> {
        let StepState::Result(json) = &self.step.state else {
            let message = "did not run, because this attempt has diverged: an earlier attempt \
                skipped it, and now it has no `skip_after`";
            return Err(self.error(StepErrorKind::Diverged, message));
        };
        let read =
            serde_json::from_str(json).and_then(|result| Ok((drops_field(json, &result)?, result)));
        let expected = || {
            let (shape, name) = (expected_shape::<T>(), type_name::<T>());
            format!("The result must be {shape} (the type is {name})")
        };
        match read {
            Ok((false, result)) => Ok(result),
            Ok((true, _)) => {
                let message = format!(
                    "has a result with a field that this version of the service does not know: \
                     keep running a version that knows it, and give each changed workflow a new \
                     `NAME`. If an operator has typed the result, correct it. {}",
                    expected()
                );
                Err(self.error(StepErrorKind::InvalidResult, &message))
            }
            Err(error) => {
                let message = "has a result that cannot be read back from its JSON: change its \
                    type, or correct the result with a decision";
                let cause = format!("{}. {}", with_sources(&error), expected());
                Err(self.error_from(StepErrorKind::InvalidResult, message, cause))
            }
        }
    }

    /// Returns a copy of the journal that ends with `step`. Only the last step ever changes.
    pub(super) fn journal_with(&self, step: Option<&Step>) -> Journal {
        let mut journal = self.steps.journal.clone();
        journal.set_last_step(self.steps.position, step.cloned());
        journal
    }

    /// Stores the step.
    pub(super) async fn write(&mut self) -> Result<(), StepError> {
        self.write_journal(Some(self.step.clone())).await
    }

    /// Removes the step from the store, because it had no effect.
    pub(super) async fn remove(&mut self) -> Result<(), StepError> {
        self.write_journal(None).await
    }

    async fn write_journal(&mut self, step: Option<Step>) -> Result<(), StepError> {
        self.remember_outcome(step.as_ref());
        loop {
            let mut journal = self.journal_with(step.as_ref());
            let Steps {
                request,
                journal: confirmed,
                stored,
                ..
            } = &mut *self.steps;
            match journal
                .replace(request.store(), &request.key, *stored)
                .await
            {
                // Each flag is set only once, so this repeats the write at most twice.
                Ok(Swap::Rejected { stored: other })
                    if confirmed.adopt_flags(request.token, other.as_ref()) =>
                {
                    *stored = confirmed.entry_version();
                }
                swap => return self.confirm(journal, swap),
            }
        }
    }

    /// If the write of `step` fails, the store may have a call in doubt whose outcome this process
    /// knows. The end of the attempt stores that outcome.
    fn remember_outcome(&self, step: Option<&Step>) {
        let step = match step {
            // A check has no effect, so the next attempt can repeat it.
            _ if self.step.kind == StepKind::Wait => return,
            // An earlier try is in doubt, and stays so.
            Some(step) if step.is_in_doubt() && self.steps.journal.step_in_doubt().is_some() => {
                return;
            }
            // A first try is not sent unless this write is confirmed.
            step => step.filter(|step| !step.is_in_doubt()).cloned(),
        };
        let position = self.steps.position;
        let outcome = KnownOutcome { position, step };
        self.steps.attempt.remember_outcome(outcome);
    }

    /// Handles the reply to the write of `journal`.
    pub(super) fn confirm(
        &mut self,
        mut journal: Journal,
        swap: store::Result<Swap>,
    ) -> Result<(), StepError> {
        let Swap::Written { at } = swap.map_err(|error| self.store_failed(error))? else {
            let message =
                "was not stored, because another attempt or an operator has changed the journal";
            return Err(self.error(StepErrorKind::LeaseLost, message));
        };
        journal.stamp(at);
        if let Some(stamped) = journal.content.steps.get(self.steps.position) {
            self.step = Step::clone(stamped);
        }
        self.steps.stored = journal.entry_version();
        self.steps.attempt.confirm_write(&journal);
        self.steps.journal = journal;
        if self.step.has_ended() {
            self.notify(Point::ResultStored);
        }
        Ok(())
    }

    /// Returns the result to the workflow.
    pub(super) fn end_with_result<T: Serialize + DeserializeOwned>(
        mut self,
    ) -> Result<T, StepError> {
        let result = self.read_result()?;
        self.end();
        Ok(result)
    }

    /// Lets the next step begin.
    pub(super) fn end(self) {
        self.span.record(match self.step.state {
            _ if self.is_replay => "replayed",
            StepState::Skipped => "skipped",
            _ => "executed",
        });
        self.steps.unfinished = None;
        self.steps.position += 1;
        self.steps.progress.notify_one();
    }

    pub(super) fn notify(&self, point: Point<'_>) {
        if let Some(observer) = &self.steps.attempt.registry.observer {
            observer(&self.step.name, point);
        }
    }

    pub(super) fn notify_result(&self) {
        if let StepState::Result(json) = &self.step.state {
            self.notify(Point::AfterEffect(json));
        }
    }

    pub(super) fn failed(&mut self, error: impl Into<BoxError>) -> StepError {
        self.error_from(StepErrorKind::Failed, "has failed", error)
    }

    pub(super) fn store_failed(&mut self, error: StoreError) -> StepError {
        if error.kind() == StoreErrorKind::RolledBack {
            return self.error_from(
                StepErrorKind::Misuse,
                "cannot commit its transaction",
                error,
            );
        }
        self.steps.request.policy.metrics.degraded("step");
        let message = "has stopped, because a command to the store has failed";
        self.error_from(StepErrorKind::StoreUnavailable, message, error)
    }

    fn diverged(&mut self, recorded: &Step) -> StepError {
        let difference = if recorded.name != self.step.name {
            format!("ran the step `{}` at this point", recorded.name)
        } else if recorded.kind != self.step.kind {
            format!("ran it as a step of the kind `{:?}`", recorded.kind)
        } else {
            "ran it with a different input".to_owned()
        };
        let message = format!(
            "did not run, because this attempt has diverged: an earlier attempt {difference}. If a \
             deployment has changed the steps or their inputs without a new `NAME`, run both \
             versions until their journals have ended. Read what can change in `steps.value`. Loop \
             over a `BTreeMap`, or a `Vec` with a fixed order, because a `HashMap` or a `HashSet` \
             has another order in each attempt. For the same reason, replace a `HashSet` in an \
             input with a `BTreeSet`"
        );
        self.error(StepErrorKind::Diverged, &message)
    }

    pub(super) fn error(&mut self, kind: StepErrorKind, message: &str) -> StepError {
        self.report(kind, message, None)
    }

    pub(super) fn error_from(
        &mut self,
        kind: StepErrorKind,
        message: &str,
        source: impl Into<BoxError>,
    ) -> StepError {
        self.report(kind, message, Some(source.into()))
    }

    /// The attempt remembers the error, because the workflow may not return it.
    fn report(
        &mut self,
        kind: StepErrorKind,
        message: &str,
        source: Option<BoxError>,
    ) -> StepError {
        let error = StepError {
            kind,
            step: self.step.name.clone(),
            message: message.to_owned(),
            source,
        };
        match kind {
            StepErrorKind::Waiting => self.span.record("waiting"),
            _ => self.span.record_failure(tracing::field::debug(kind)),
        }
        let failure = AttemptFailure::new(FailureKind::Step(kind), with_sources(&error));
        self.steps.failure = Some(failure);
        error
    }
}
