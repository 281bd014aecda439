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
    Admin, journal_view::RequestState, miss::Miss, page::Layout, problem::Problem,
    request::show_found, request_view::RequestView, search::SearchResult, search_fields::Search,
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
    miss: Miss,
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
    let (problem, miss) = match lookup.run(&admin.runtime).await {
        Ok(SearchResult::Hit(request)) => return Ok(show_hit(&admin, &layout, *request, &lookup)),
        Ok(SearchResult::Free(_, miss)) => (miss.problem(), Some(miss)),
        Ok(SearchResult::Miss(problem, miss)) => (problem, Some(miss)),
        Err(problem) => (problem, None),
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
    show_found(admin, layout, request, lookup.corrected())
}

pub(super) async fn json(
    State(admin): State<Admin>,
    lookup: Result<Json<Search>, JsonRejection>,
) -> Result<Response, Problem> {
    let Json(lookup) = lookup?;
    Ok(match lookup.run(&admin.runtime).await? {
        SearchResult::Hit(request) => Json(request).into_response(),
        SearchResult::Free(answer, miss) => Json(Explained { answer, miss }).into_response(),
        SearchResult::Miss(problem, miss) => problem.response_with(&Explained {
            answer: &problem,
            miss,
        }),
    })
}
