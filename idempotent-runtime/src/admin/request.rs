//! One request: its state, the steps of its journal, and the forms that change it.

use askama::Template;
use axum::{
    Form, Json,
    extract::{Query, State, rejection::QueryRejection},
    http::StatusCode,
    response::{IntoResponse as _, Redirect, Response},
};
use serde::{Deserialize, Serialize};

use super::{
    Admin,
    decision::DecisionForm,
    journal_view::{
        ClosedJournalView, DecisionKind, JournalView, LabelView, RequestState, StepView,
        WorkflowAction, WorkflowView,
    },
    page::{Layout, Timestamp},
    problem::Problem,
    steering::SteeringForm,
};
use crate::{
    key::StorageKey,
    operator::{KeyState, ParkReason, StepKind},
    runtime::IdempotencyRuntime,
};

#[derive(Deserialize)]
pub(super) struct RequestQuery {
    id: String,
    // The redirect after a change sets one of these fields.
    decided: Option<DecisionKind>,
    steered: Option<WorkflowAction>,
}

#[derive(Serialize)]
pub(super) struct RequestView {
    id: String,
    state: RequestState,
    journal: Option<JournalView>,
    closed_journal: Option<ClosedJournalView>,
    response: Option<ResponseView>,
}

/// The body and the headers of a stored response are never shown.
#[derive(Serialize)]
struct ResponseView {
    status: u16,
    at: Timestamp,
}

impl RequestView {
    pub(super) async fn read(
        runtime: &IdempotencyRuntime,
        id: StorageKey,
    ) -> Result<Self, Problem> {
        let journal = runtime.operator().journal(id).await?.map(JournalView::from);
        let mut closed_journal = None;
        let mut response = None;
        let state = match &journal {
            Some(journal) => journal.state,
            None => match runtime.operator().find(id).await? {
                Some(KeyState::Finished { status, at }) => {
                    closed_journal = runtime.operator().closed_journal(id).await?.map(Into::into);
                    response = Some(ResponseView {
                        status: status.as_u16(),
                        at: Timestamp(at),
                    });
                    RequestState::Finished
                }
                Some(KeyState::Running) => RequestState::Running,
                // The journal was opened between the two reads.
                Some(KeyState::Unfinished) => RequestState::Scheduled,
                Some(KeyState::OutcomeUnknown) => RequestState::OutcomeUnknown,
                None => RequestState::Free,
            },
        };
        Ok(Self {
            id: id.to_string(),
            state,
            journal,
            closed_journal,
            response,
        })
    }

    fn version(&self) -> Option<&str> {
        self.journal.as_ref()?.version.as_deref()
    }
}

#[derive(Template)]
#[template(path = "admin/request.html")]
struct RequestPage<'a> {
    layout: &'a Layout,
    query: RequestQuery,
    request: Option<RequestView>,
    /// A rejected form that the operator can send again.
    draft: Option<DecisionForm>,
    /// A rejected form for an earlier version. It can only be copied from, because the last step
    /// may now be another one.
    stale_draft: Option<DecisionForm>,
    steering_draft: Option<SteeringForm>,
}

impl RequestPage<'_> {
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
        let open = self.journal().map(|journal| &journal.label);
        open.or_else(|| Some(&self.closed_journal()?.label))
    }

    fn title(&self) -> &str {
        self.label()
            .map_or("Request", |label| label.title(&self.query.id))
    }

    fn steps(&self) -> Option<&[StepView]> {
        let open = self.journal().map(|journal| &*journal.steps);
        open.or_else(|| Some(&self.closed_journal()?.steps))
    }

    fn is_read_only(&self) -> bool {
        self.journal().is_some_and(|journal| journal.is_read_only)
    }

    fn is_paused(&self) -> bool {
        self.workflow().is_some_and(|workflow| workflow.paused)
    }

    fn last_step(&self) -> Option<&StepView> {
        self.journal()?.steps.last()
    }

    fn waiting_step(&self) -> Option<&StepView> {
        self.journal()?.waiting_step()
    }

    fn is_whole_run(&self) -> bool {
        self.last_step()
            .is_some_and(|step| step.kind == StepKind::Run)
    }

    fn is_correction(&self) -> bool {
        self.last_step().is_some_and(|step| !step.in_doubt)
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
        let form = |&action| match &self.steering_draft {
            Some(draft) if draft.action == action => draft.clone(),
            _ => SteeringForm::blank(action),
        };
        let actions = self
            .workflow()
            .into_iter()
            .flat_map(|workflow| &workflow.actions);
        actions.map(form).collect()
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
            _ => DecisionForm::blank(kind, version),
        };
        decisions.iter().map(form).collect()
    }
}

pub(super) async fn page(
    State(admin): State<Admin>,
    layout: Layout,
    Query(query): Query<RequestQuery>,
) -> Response {
    show(&admin, layout, query, None, None).await
}

pub(super) async fn decide(
    State(admin): State<Admin>,
    layout: Layout,
    Query(query): Query<RequestQuery>,
    Form(form): Form<DecisionForm>,
) -> Result<Response, Problem> {
    let id = query.id.parse()?;
    Ok(
        match form.submit(&admin.runtime, &layout.operator, id).await {
            Ok(()) => redirect(id, "decided", form.kind.as_str()),
            Err(problem) => {
                show(&admin, layout.with_banner(problem), query, Some(form), None).await
            }
        },
    )
}

pub(super) async fn steer(
    State(admin): State<Admin>,
    layout: Layout,
    Query(query): Query<RequestQuery>,
    Form(form): Form<SteeringForm>,
) -> Result<Response, Problem> {
    let id = query.id.parse()?;
    Ok(
        match form.submit(&admin.runtime, &layout.operator, id).await {
            Ok(()) => redirect(id, "steered", form.action.as_str()),
            Err(problem) => {
                show(&admin, layout.with_banner(problem), query, None, Some(form)).await
            }
        },
    )
}

/// Leads to the page of the request, which then confirms the change.
fn redirect(id: StorageKey, field: &str, change: &str) -> Response {
    Redirect::to(&format!("request?id={id}&{field}={change}")).into_response()
}

pub(super) async fn json(
    State(admin): State<Admin>,
    query: Result<Query<RequestQuery>, QueryRejection>,
) -> Result<Json<RequestView>, Problem> {
    RequestView::read(&admin.runtime, query?.id.parse()?)
        .await
        .map(Json)
}

async fn show(
    admin: &Admin,
    mut layout: Layout,
    query: RequestQuery,
    mut draft: Option<DecisionForm>,
    steering_draft: Option<SteeringForm>,
) -> Response {
    let request = async { RequestView::read(&admin.runtime, query.id.parse()?).await };
    let request = layout.value_or_banner(request.await);
    let stale_draft = request
        .as_ref()
        .and_then(|request| draft.take_if(|draft| request.version() != Some(&draft.version)));
    // An operator who only fixed a typo would miss that the journal has changed.
    if stale_draft.is_some()
        && let Some(problem) = &mut layout.problem
        && problem.status == StatusCode::UNPROCESSABLE_ENTITY
    {
        *problem = Problem::stale();
    }
    layout.render(&RequestPage {
        layout: &layout,
        query,
        request,
        draft,
        stale_draft,
        steering_draft,
    })
}
