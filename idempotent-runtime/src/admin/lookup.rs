//! Finds a request. A lookup is a POST, so that idempotency keys stay out of access logs.

use askama::Template;
use axum::{
    Form, Json,
    extract::{State, rejection::JsonRejection},
    http::StatusCode,
    response::{IntoResponse as _, Redirect, Response},
};
use serde::Deserialize;

use super::{
    Admin,
    page::{Layout, filled},
    problem::Problem,
    request::RequestView,
};
use crate::{
    key::{StorageKey, Subject},
    operator::OperatorHandle,
    runtime::IdempotencyRuntime,
};

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Lookup {
    id: String,
    caller: String,
    route: String,
    key: String,
    once: String,
    workflow_id: String,
}

impl Lookup {
    async fn find(&self, runtime: &IdempotencyRuntime) -> Result<StorageKey, Problem> {
        match [&self.id, &self.key, &self.once, &self.workflow_id].map(|field| filled(field)) {
            [Some(id), None, None, None] => Ok(id.trim().parse()?),
            [None, Some(key), None, None] => {
                let caller = filled(&self.caller).map(Subject::new);
                let id = runtime
                    .operator()
                    .id_of(caller.as_ref(), &self.route, key)
                    .await?;
                let detail = "nothing is stored for this caller, route and key. If all three are \
                    exact, the key is unused, its request has failed, or its record has expired";
                id.ok_or_else(|| Problem::new(StatusCode::NOT_FOUND, detail))
            }
            [None, None, Some(key), None] => Ok(OperatorHandle::id_of_once(key)),
            [None, None, None, Some(id)] => OperatorHandle::id_of_workflow(id).ok_or_else(|| {
                Problem::invalid(
                    "no workflow can have this id: copy it from `start` or `steps.id()`",
                )
            }),
            _ => Err(Problem::invalid(
                "a lookup needs exactly one of `id`, `key`, `once` and `workflow_id`",
            )),
        }
    }
}

#[derive(Template)]
#[template(path = "admin/lookup.html")]
struct LookupPage<'a> {
    layout: &'a Layout,
    lookup: Lookup,
}

pub(super) async fn page(layout: Layout) -> Response {
    layout.render(&LookupPage {
        layout: &layout,
        lookup: Lookup::default(),
    })
}

pub(super) async fn submit(
    State(admin): State<Admin>,
    mut layout: Layout,
    Form(lookup): Form<Lookup>,
) -> Response {
    match layout.value_or_banner(lookup.find(&admin.runtime).await) {
        Some(id) => Redirect::to(&format!("request?id={id}")).into_response(),
        None => layout.render(&LookupPage {
            layout: &layout,
            lookup,
        }),
    }
}

pub(super) async fn json(
    State(admin): State<Admin>,
    lookup: Result<Json<Lookup>, JsonRejection>,
) -> Result<Json<RequestView>, Problem> {
    let id = lookup?.find(&admin.runtime).await?;
    RequestView::read(&admin.runtime, id).await.map(Json)
}
