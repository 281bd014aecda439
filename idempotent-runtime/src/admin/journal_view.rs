//! An open journal, as the pages and the API show it.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::page::{Seconds, Timestamp};
use crate::operator::{JournalLabel, OpenJournal, RecordedStep, StepKind};

#[derive(Serialize)]
pub(super) struct JournalView {
    pub(super) id: String,
    pub(super) version: Option<String>,
    pub(super) state: RequestState,
    #[serde(flatten)]
    pub(super) label: JournalLabel,
    pub(super) opened_at: Timestamp,
    pub(super) age_seconds: Seconds,
    pub(super) steps: Vec<StepView>,
    /// The decisions that are allowed now.
    pub(super) decisions: &'static [DecisionKind],
}

#[derive(Serialize)]
pub(super) struct StepView {
    pub(super) name: String,
    pub(super) kind: StepKind,
    pub(super) provider_key: Option<String>,
    pub(super) first_try: Timestamp,
    pub(super) last_try: Timestamp,
    pub(super) retry_deadline: Option<Timestamp>,
    pub(super) decidable_at: Option<Timestamp>,
    /// JSON needs this field, because `null` is a result too.
    pub(super) in_doubt: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) result: Option<Value>,
}

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RequestState {
    Running,
    Unfinished,
    Retryable,
    OutcomeUnknown,
    Finished,
    Free,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum DecisionKind {
    StepResult,
    NoEffect,
    Close,
}

impl From<OpenJournal> for JournalView {
    fn from(journal: OpenJournal) -> Self {
        use DecisionKind::{Close, NoEffect, StepResult};

        let store_time = journal.opened_at + journal.age;
        let may_retry = |step: &RecordedStep| {
            step.first_try <= store_time && Some(store_time) < step.retry_deadline
        };
        let state = match journal.step_in_doubt() {
            _ if journal.is_running => RequestState::Running,
            Some(step) if may_retry(step) => RequestState::Retryable,
            Some(_) => RequestState::OutcomeUnknown,
            None => RequestState::Unfinished,
        };
        let decisions: &[_] = match journal.step_in_doubt() {
            _ if journal.version.is_none() => &[],
            // For a whole run, `StepResult` is the same as `Close` with a 200.
            Some(step) if step.kind == StepKind::Run => &[Close, NoEffect],
            Some(_) => &[StepResult, NoEffect],
            None => &[Close, StepResult],
        };
        Self {
            id: journal.id.to_string(),
            version: journal.version.map(|version| version.to_string()),
            state,
            label: journal.label,
            opened_at: Timestamp(journal.opened_at),
            age_seconds: journal.age.into(),
            steps: journal.steps.into_iter().map(StepView::from).collect(),
            decisions,
        }
    }
}

impl JournalView {
    /// For lists, which must not spread the customer data in the results of steps.
    pub(super) fn without_results(journal: OpenJournal) -> Self {
        let mut view = Self::from(journal);
        for step in &mut view.steps {
            step.result = None;
        }
        view
    }

    pub(super) fn title(&self) -> &str {
        let reference = self.label.reference.as_deref();
        let reference = reference.filter(|reference| !reference.trim().is_empty());
        reference.or_else(|| self.id.get(..12)).unwrap_or_default()
    }
}

impl From<RecordedStep> for StepView {
    fn from(step: RecordedStep) -> Self {
        Self {
            name: step.name,
            kind: step.kind,
            provider_key: step.provider_key,
            first_try: Timestamp(step.first_try),
            last_try: Timestamp(step.last_try),
            retry_deadline: step.retry_deadline.map(Timestamp),
            decidable_at: step.decidable_at.map(Timestamp),
            in_doubt: step.result.is_none(),
            result: step.result,
        }
    }
}
