//! Finds a request. A lookup is a POST, so that idempotency keys stay out of access logs.

use askama::Template;
use axum::{
    Form, Json,
    extract::{
        State,
        rejection::{FormRejection, JsonRejection},
    },
    response::{IntoResponse as _, Redirect, Response},
};
use serde::Serialize;

use super::{
    Admin,
    journal_view::{LabelView, RequestState},
    page::{Layout, filled},
    problem::Problem,
    request::show_found,
    request_view::RequestView,
    search::{Miss, Search, not_found},
};

#[derive(Template)]
#[template(path = "admin/lookup.html")]
struct LookupPage<'a> {
    layout: &'a Layout,
    lookup: Search,
    miss: Option<Miss>,
}

/// A request or a problem, with the fields that explain a miss.
#[derive(Serialize)]
struct Explained<T> {
    #[serde(flatten)]
    answer: T,
    #[serde(flatten)]
    miss: Option<Miss>,
}

pub(super) async fn page(layout: Layout) -> Response {
    layout.render(&LookupPage {
        layout: &layout,
        lookup: Search::default(),
        miss: None,
    })
}

pub(super) async fn submit(
    State(admin): State<Admin>,
    layout: Layout,
    form: Result<Form<Search>, FormRejection>,
) -> Result<Response, Problem> {
    let Form(lookup) = form?;
    let found = lookup.find(&admin.runtime).await;
    let miss = lookup.explain_miss(&admin.runtime, &found).await;
    let problem = match found {
        Ok(request) if request.state == RequestState::Free => not_found(),
        Ok(request) => return Ok(show_hit(&admin, &layout, request, &lookup)),
        Err(problem) => problem,
    };
    let layout = layout.with_banner(problem);
    Ok(layout.render(&LookupPage {
        layout: &layout,
        lookup,
        miss,
    }))
}

/// Only a workflow stores its caller and its route. Any other request is shown without a redirect,
/// because a caller in an address would be logged, and could be changed.
fn show_hit(admin: &Admin, layout: &Layout, request: RequestView, lookup: &Search) -> Response {
    let has_label = request.label().is_some_and(|label| !label.route.is_empty());
    if has_label || lookup.key.is_empty() {
        return Redirect::to(&format!("request?id={}", request.id)).into_response();
    }
    let searched = LabelView {
        route: lookup.corrected().route,
        subject: filled(&lookup.caller).map(str::to_owned),
        reference: None,
        start_id: None,
    };
    show_found(admin, layout, request, searched)
}

pub(super) async fn json(
    State(admin): State<Admin>,
    lookup: Result<Json<Search>, JsonRejection>,
) -> Result<Response, Problem> {
    let Json(lookup) = lookup?;
    let found = lookup.find(&admin.runtime).await;
    let miss = lookup.explain_miss(&admin.runtime, &found).await;
    Ok(match &found {
        Ok(answer) => Json(Explained { answer, miss }).into_response(),
        Err(answer) => answer.response_with(&Explained { answer, miss }),
    })
}
