//! One request: its state, the steps of its journal, and the forms for decisions.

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
    journal_view::{DecisionKind, JournalView, RequestState, StepView},
    page::{Layout, Timestamp},
    problem::Problem,
};
use crate::{
    operator::{KeyState, StepKind},
    runtime::IdempotencyRuntime,
    storage_key::StorageKey,
};

#[derive(Deserialize)]
pub(super) struct RequestQuery {
    id: String,
    /// Set by the redirect after a decision.
    #[serde(default)]
    decided: bool,
}

#[derive(Serialize)]
pub(super) struct RequestView {
    id: String,
    state: RequestState,
    journal: Option<JournalView>,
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
        let journal = runtime.journal(id).await?.map(JournalView::from);
        let mut response = None;
        let state = match &journal {
            Some(journal) => journal.state,
            None => match runtime.find_by_id(id).await? {
                Some(KeyState::Finished { status, at }) => {
                    response = Some(ResponseView {
                        status: status.as_u16(),
                        at: Timestamp(at),
                    });
                    RequestState::Finished
                }
                Some(KeyState::Running) => RequestState::Running,
                Some(KeyState::Unfinished) => RequestState::Unfinished,
                Some(KeyState::OutcomeUnknown) => RequestState::OutcomeUnknown,
                None => RequestState::Free,
            },
        };
        Ok(Self {
            id: id.to_string(),
            state,
            journal,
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
}

impl RequestPage<'_> {
    fn journal(&self) -> Option<&JournalView> {
        self.request.as_ref()?.journal.as_ref()
    }

    fn last_step(&self) -> Option<&StepView> {
        self.journal()?.steps.last()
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

    fn forms(&self) -> Vec<DecisionForm> {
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
    show(&admin, layout, query, None).await
}

pub(super) async fn decide(
    State(admin): State<Admin>,
    mut layout: Layout,
    Query(query): Query<RequestQuery>,
    Form(form): Form<DecisionForm>,
) -> Result<Response, Problem> {
    let id: StorageKey = query.id.parse()?;
    layout.problem = form
        .submit(&admin.runtime, &layout.operator, id)
        .await
        .err();
    if layout.problem.is_none() {
        return Ok(Redirect::to(&format!("request?id={id}&decided=true")).into_response());
    }
    Ok(show(&admin, layout, query, Some(form)).await)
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
    })
}
