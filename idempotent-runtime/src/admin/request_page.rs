//! What the page of a request says, and which forms it offers.

use askama::Template;
use serde::{Deserialize, Serialize};

use super::{
    decision::DecisionForm,
    journal_view::{
        ClosedJournalView, DecisionKind, JournalView, LabelView, RequestState, StepView,
        WorkflowView,
    },
    page::{Layout, Seconds},
    request_view::{MISS_REASONS, NO_PROOF, RequestView},
    search_fields::Search,
    steering::SteeringForm,
};
use crate::operator::{ParkReason, StepKind, steer::WorkflowAction};

/// What the operator has just done.
#[derive(Serialize, Deserialize)]
pub(super) enum Change {
    Decided(DecisionKind),
    /// Has the control version of the new pause.
    Paused(String),
    PausedAgain,
    Resumed,
    Cancelled,
}

#[derive(Template)]
#[template(path = "admin/request.html")]
pub(super) struct RequestPage<'a> {
    pub(super) layout: &'a Layout,
    pub(super) id: String,
    pub(super) request: Option<RequestView>,
    /// The lookup, for a request that stores neither its caller nor its route.
    pub(super) searched: Option<Search>,
    pub(super) retention: Seconds,
    /// A rejected form that the operator can send again.
    pub(super) draft: Option<DecisionForm>,
    /// A rejected form for an earlier version. It can only be copied from, because the last step
    /// may now be another one.
    pub(super) stale_draft: Option<DecisionForm>,
    pub(super) steering_draft: Option<SteeringForm>,
    /// The reason of an action that came too late. Its form is not filled in again, so that one
    /// more key press cannot undo a colleague's change.
    pub(super) stale_reason: Option<String>,
}

impl RequestPage<'_> {
    fn change(&self) -> Option<Change> {
        let (id, change): (String, _) = self.layout.notice()?;
        (self.request.as_ref()?.id == id).then_some(change)
    }

    fn has_state(&self, state: RequestState) -> bool {
        self.request
            .as_ref()
            .is_some_and(|request| request.state == state)
    }

    /// True if an attempt comes without an operator, and changes the version of the journal.
    fn is_active(&self) -> bool {
        use RequestState::{Overdue, Running, Scheduled, Waiting};

        let states = [Running, Waiting, Scheduled, Overdue];
        self.workflow().is_some() && states.into_iter().any(|state| self.has_state(state))
    }

    fn may_try_again(&self) -> bool {
        let is_only_try = |step: &StepView| {
            let deadline = step.retry_deadline.as_ref();
            deadline.is_some_and(|deadline| deadline.0 <= step.last_try.0)
        };
        self.is_active() && !self.last_step().is_some_and(is_only_try)
    }

    fn journal(&self) -> Option<&JournalView> {
        self.request.as_ref()?.journal.as_ref()
    }

    fn closed_journal(&self) -> Option<&ClosedJournalView> {
        self.request.as_ref()?.closed_journal.as_ref()
    }

    fn workflow(&self) -> Option<&WorkflowView> {
        self.journal()?.workflow.as_ref()
    }

    fn label(&self) -> Option<&LabelView> {
        self.request.as_ref()?.label()
    }

    fn name(&self) -> Option<&str> {
        self.label()?.name()
    }

    fn has_failed(&self) -> bool {
        self.workflow().is_some_and(WorkflowView::has_failed)
    }

    fn is_failing(&self, step: &StepView) -> bool {
        let failing = self.workflow().and_then(|it| it.failing_step.as_ref());
        // The name comes from the text of an error, where it is escaped.
        failing == Some(&step.name.escape_debug().to_string())
    }

    /// The failing step, unless it is the last stored one. No decision applies to such a step.
    fn other_failing_step(&self) -> Option<&str> {
        let failing = self.workflow()?.failing_step.as_deref();
        failing.filter(|_| !self.last_step().is_some_and(|step| self.is_failing(step)))
    }

    /// The last step, if it is in doubt or waiting.
    fn open_step(&self) -> Option<&StepView> {
        self.last_step()
            .filter(|step| step.in_doubt || step.waiting)
    }

    /// The step that the workflow has not got past, if the journal names one.
    fn current_step(&self) -> Option<&str> {
        let failing = self.workflow()?.failing_step.as_deref();
        failing.or_else(|| Some(&self.open_step()?.name))
    }

    /// Otherwise a decision would overwrite a result or close the workflow, which must not be the
    /// first action that an operator sees.
    fn offers_decision_first(&self) -> bool {
        self.open_step().is_some() && self.other_failing_step().is_none()
    }

    fn has_freed_key(&self) -> bool {
        let is_decided = matches!(self.change(), Some(Change::Decided(DecisionKind::NoEffect)));
        is_decided && self.has_state(RequestState::Free)
    }

    /// The call in doubt of a cancelled workflow, unless a running attempt will store its result.
    /// The journal does not say whether a cancel skips this call, and so parks the workflow.
    fn cancelled_call(&self) -> Option<&StepView> {
        let is_cancelled = self.workflow()?.cancelled && !self.has_state(RequestState::Running);
        self.last_step()
            .filter(|step| is_cancelled && step.in_doubt)
    }

    fn steps(&self) -> Option<&[StepView]> {
        let open = self.journal().map(|journal| &*journal.steps);
        open.or_else(|| Some(&self.closed_journal()?.steps))
    }

    fn has_skipped_step(&self) -> bool {
        let steps = self.steps().unwrap_or_default();
        steps.iter().any(|step| step.skipped)
    }

    fn is_closed_by_operator(&self) -> bool {
        let response = self.request.as_ref().and_then(|it| it.response.as_ref());
        response.is_some_and(|response| response.by_operator)
    }

    fn is_read_only(&self) -> bool {
        self.journal().is_some_and(|journal| journal.is_read_only)
    }

    fn is_paused(&self) -> bool {
        self.workflow().is_some_and(|workflow| workflow.paused)
    }

    fn has_control_version(&self, version: &str) -> bool {
        self.workflow()
            .is_some_and(|it| it.control_version == version)
    }

    /// True during a pause that may be a colleague's.
    fn is_foreign_pause(&self) -> bool {
        let Layout {
            operator,
            own_pauses,
            ..
        } = self.layout;
        self.workflow()
            .is_some_and(|it| it.paused && !own_pauses.contains(operator, &it.control_version))
    }

    fn last_step(&self) -> Option<&StepView> {
        self.journal()?.steps.last()
    }

    fn last_step_name(&self) -> &str {
        self.last_step().map_or("", |step| &step.name)
    }

    fn waiting_step(&self) -> Option<&StepView> {
        self.journal()?.waiting_step()
    }

    fn is_whole_run(&self) -> bool {
        self.last_step()
            .is_some_and(|step| step.kind == StepKind::Run)
    }

    fn is_correction(&self) -> bool {
        self.last_step().is_some() && self.open_step().is_none()
    }

    fn is_draft(&self, form: &DecisionForm) -> bool {
        self.draft.as_ref() == Some(form)
    }

    fn is_steering_draft(&self, form: &SteeringForm) -> bool {
        self.steering_draft.as_ref() == Some(form)
    }

    fn steering_forms(&self) -> Vec<SteeringForm> {
        if self.request.is_none() {
            return self.steering_draft.iter().cloned().collect();
        }
        let Some(workflow) = self.workflow() else {
            return Vec::new();
        };
        let form = |&action| match &self.steering_draft {
            Some(draft) if draft.action == action => draft.clone(),
            _ => SteeringForm::blank(action, &workflow.control_version),
        };
        let mut forms: Vec<_> = workflow.actions.iter().map(form).collect();
        if self.other_failing_step().is_some() {
            // Only a resume runs that step again.
            forms.sort_by_key(|form| form.action != WorkflowAction::Resume);
        }
        forms
    }

    fn decision_forms(&self) -> Vec<DecisionForm> {
        let Some(JournalView {
            version: Some(version),
            decisions,
            ..
        }) = self.journal()
        else {
            return self.draft.iter().cloned().collect();
        };
        let form = |&kind| match &self.draft {
            Some(draft) if draft.kind == kind => draft.clone(),
            _ => DecisionForm::blank(kind, version, self.last_step_name()),
        };
        decisions.iter().map(form).collect()
    }
}
