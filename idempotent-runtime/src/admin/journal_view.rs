//! Open and closed journals, as the pages and the API show them.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::page::{Seconds, Timestamp};
use crate::operator::{
    ClosedJournal, JournalLabel, OpenJournal, ParkReason, RecordedStep, StepKind, StepOutcome,
    WorkflowStatus, steer::WorkflowAction,
};

/// Goes with each count and each list of journals.
pub(super) const UNLISTED: &str = "Requests and jobs without a workflow are neither counted nor \
    listed here, even if their outcome is unknown and needs a decision. To find them, search the log \
    for “the outcome of a request is unknown”, and look up the id in the field “key”.";

#[derive(Serialize)]
pub(super) struct JournalView {
    pub(super) id: String,
    pub(super) version: Option<String>,
    pub(super) state: RequestState,
    #[serde(flatten)]
    pub(super) label: LabelView,
    pub(super) workflow: Option<WorkflowView>,
    pub(super) opened_at: Timestamp,
    pub(super) age_seconds: Seconds,
    pub(super) stuck_seconds: Seconds,
    pub(super) steps: Vec<StepView>,
    /// The decisions that are allowed now.
    pub(super) decisions: &'static [DecisionKind],
    #[serde(skip)]
    pub(super) is_read_only: bool,
}

#[derive(Serialize)]
pub(super) struct LabelView {
    pub(super) route: String,
    pub(super) subject: Option<String>,
    pub(super) reference: Option<String>,
    pub(super) start_id: Option<String>,
}

#[derive(Serialize)]
pub(super) struct WorkflowView {
    pub(super) name: String,
    pub(super) paused: bool,
    pub(super) cancelled: bool,
    pub(super) control_version: String,
    pub(super) parked: Option<ParkReason>,
    pub(super) lost_attempts: u32,
    pub(super) failed_attempts: u32,
    pub(super) failing_step: Option<String>,
    pub(super) next_attempt: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) last_error: Option<String>,
    /// The actions that would change something now.
    pub(super) actions: Vec<WorkflowAction>,
}

#[derive(Serialize)]
pub(super) struct ClosedJournalView {
    #[serde(flatten)]
    pub(super) label: LabelView,
    pub(super) workflow: String,
    pub(super) cancelled: bool,
    pub(super) opened_at: Timestamp,
    pub(super) steps: Vec<StepView>,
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
    pub(super) waiting: bool,
    pub(super) skipped: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) result: Option<Box<RawValue>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RequestState {
    Running,
    /// In a wait, until its next check.
    Waiting,
    /// Outside a wait, until the next attempt.
    Scheduled,
    Overdue,
    Paused,
    Parked,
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

impl DecisionKind {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::StepResult => "step_result",
            Self::NoEffect => "no_effect",
            Self::Close => "close",
        }
    }
}

impl WorkflowAction {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Pause => "pause",
            Self::Resume => "resume",
            Self::Cancel => "cancel",
        }
    }
}

impl RequestState {
    fn of(journal: &OpenJournal) -> Self {
        let store_time = journal.opened_at + journal.age;
        let needs_decision = journal.step_in_doubt().is_some_and(|step| {
            matches!(step.outcome, StepOutcome::InDoubt { retry_deadline: Some(deadline), .. }
                if !(step.first_try..deadline).contains(&store_time))
        });
        match &journal.workflow {
            Some(workflow) if workflow.is_paused => Self::Paused,
            _ if journal.is_running => Self::Running,
            Some(workflow) if workflow.parked.is_some() => Self::Parked,
            // The next attempt will park the workflow.
            Some(_) if needs_decision => Self::OutcomeUnknown,
            Some(workflow) if workflow.is_overdue => Self::Overdue,
            Some(_) if journal.waiting_step().is_some() => Self::Waiting,
            Some(_) => Self::Scheduled,
            None => Self::OutcomeUnknown,
        }
    }
}

impl From<OpenJournal> for JournalView {
    fn from(journal: OpenJournal) -> Self {
        use DecisionKind::{Close, NoEffect, StepResult};

        let state = RequestState::of(&journal);
        let decisions: &[_] = match journal.steps.last() {
            _ if journal.version.is_none() || journal.is_read_only => &[],
            // Without a workflow, `StepResult` is the same as `Close` with a 200.
            Some(step) if step.kind == StepKind::Run => &[Close, NoEffect],
            Some(step) if step.is_in_doubt() => &[StepResult, NoEffect],
            Some(step) if step.outcome == StepOutcome::Waiting && state != RequestState::Paused => {
                &[Close]
            }
            Some(step) if step.outcome != StepOutcome::Skipped => &[StepResult, Close],
            _ => &[Close],
        };
        Self {
            id: journal.id.to_string(),
            version: journal.version.map(|version| version.to_string()),
            state,
            label: journal.label.into(),
            workflow: journal
                .workflow
                .map(|workflow| WorkflowView::new(workflow, state)),
            opened_at: Timestamp(journal.opened_at),
            age_seconds: journal.age.into(),
            stuck_seconds: journal.stuck_age.into(),
            steps: journal.steps.into_iter().map(StepView::from).collect(),
            decisions,
            is_read_only: journal.is_read_only,
        }
    }
}

impl JournalView {
    /// Lists must not spread customer data, which results and errors can contain.
    pub(super) fn for_list(journal: OpenJournal) -> Self {
        let mut view = Self::from(journal);
        for step in &mut view.steps {
            step.result = None;
        }
        if let Some(workflow) = &mut view.workflow {
            workflow.last_error = None;
        }
        view
    }

    /// True if the state alone would look healthy, although the attempts fail or are lost.
    pub(super) fn is_failing(&self) -> bool {
        let has_trouble = |it: &WorkflowView| it.has_failed() || it.lost_attempts > 1;
        matches!(self.state, RequestState::Waiting | RequestState::Scheduled)
            && self.workflow.as_ref().is_some_and(has_trouble)
    }

    pub(super) fn waiting_step(&self) -> Option<&StepView> {
        self.steps.last().filter(|step| step.waiting)
    }
}

impl From<JournalLabel> for LabelView {
    fn from(label: JournalLabel) -> Self {
        Self {
            route: label.route,
            subject: label.subject,
            reference: label.reference,
            start_id: label.start_id,
        }
    }
}

impl LabelView {
    /// The reference, or else the id of `start`.
    pub(super) fn name(&self) -> Option<&str> {
        let names = [&self.reference, &self.start_id].into_iter().flatten();
        names
            .map(String::as_str)
            .find(|name| !name.trim().is_empty())
    }
}

impl WorkflowView {
    /// True if the last attempt has failed. A parked workflow shows why it is parked instead.
    pub(super) fn has_failed(&self) -> bool {
        self.failed_attempts > 0 && self.parked.is_none()
    }

    fn new(workflow: WorkflowStatus, state: RequestState) -> Self {
        let is_scheduled = matches!(
            state,
            RequestState::Waiting | RequestState::Scheduled | RequestState::Overdue
        );
        let can_resume = match state {
            RequestState::Paused | RequestState::Waiting | RequestState::Scheduled => true,
            RequestState::Parked => workflow.parked != Some(ParkReason::NeedsDecision),
            _ => false,
        };
        let actions = [
            (!workflow.is_paused).then_some(WorkflowAction::Pause),
            can_resume.then_some(WorkflowAction::Resume),
            (!workflow.is_cancelled).then_some(WorkflowAction::Cancel),
        ];
        Self {
            name: workflow.name,
            paused: workflow.is_paused,
            cancelled: workflow.is_cancelled,
            control_version: workflow.control_version.to_string(),
            parked: workflow.parked,
            lost_attempts: workflow.lost_attempts,
            failed_attempts: workflow.failed_attempts,
            failing_step: workflow.failing_step,
            next_attempt: workflow
                .next_attempt
                .filter(|_| is_scheduled)
                .map(Timestamp),
            last_error: workflow.last_error,
            actions: actions.into_iter().flatten().collect(),
        }
    }
}

impl From<ClosedJournal> for ClosedJournalView {
    fn from(journal: ClosedJournal) -> Self {
        Self {
            label: journal.label.into(),
            workflow: journal.workflow,
            cancelled: journal.is_cancelled,
            opened_at: Timestamp(journal.opened_at),
            steps: journal.steps.into_iter().map(StepView::from).collect(),
        }
    }
}

impl ClosedJournalView {
    /// The wait with the result of a payment that was given up. A cancel can end a workflow this
    /// way without skipping a step.
    pub(super) fn closed_payment(&self) -> Option<&StepView> {
        self.steps.iter().find(|step| {
            let result = step.result.as_deref().map(RawValue::get);
            step.kind == StepKind::Wait && result == Some(r#""closed""#)
        })
    }

    /// The wait during which an operator has closed the workflow.
    pub(super) fn abandoned_wait(&self) -> Option<&StepView> {
        self.steps.last().filter(|step| step.waiting)
    }
}

impl From<RecordedStep> for StepView {
    fn from(step: RecordedStep) -> Self {
        let mut view = Self {
            in_doubt: step.is_in_doubt(),
            waiting: false,
            skipped: false,
            name: step.name,
            kind: step.kind,
            provider_key: step.provider_key,
            first_try: Timestamp(step.first_try),
            last_try: Timestamp(step.last_try),
            retry_deadline: None,
            decidable_at: None,
            result: None,
        };
        match step.outcome {
            StepOutcome::InDoubt {
                retry_deadline,
                decidable_at,
            } => {
                view.retry_deadline = retry_deadline.map(Timestamp);
                view.decidable_at = Some(Timestamp(decidable_at));
            }
            StepOutcome::Skipped => view.skipped = true,
            StepOutcome::Result(json) => view.result = RawValue::from_string(json).ok(),
            StepOutcome::ResultOmitted => {}
            StepOutcome::Waiting => view.waiting = true,
        }
        view
    }
}
