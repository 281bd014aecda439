//! The list of open journals. It has a total only on request, because counting can read them all.

use std::time::Duration;

use askama::Template;
use axum::{
    Json,
    extract::{Query, State, rejection::QueryRejection},
    response::Response,
};
use serde::{Deserialize, Serialize};

use super::{
    Admin,
    journal_view::{JournalView, RequestState, UNLISTED},
    page::{Layout, filled},
    problem::Problem,
    typed_text::unquote,
};
use crate::operator::{JournalFilter, ParkReason, route::trim};

const PAGE_SIZE: usize = 50;

/// The filter as the operator has typed it.
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ListQuery {
    subject: String,
    reference: String,
    workflow: String,
    route: String,
    last_step: String,
    parked: String,
    paused: String,
    waiting: String,
    in_doubt: String,
    overdue: String,
    older_than: String,
    stuck_for: String,
    after: String,
    count: String,
}

impl ListQuery {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// With a space or a quote, a subject or a reference can be somebody else's. So these are
    /// removed only for a suggestion.
    fn similar(&self) -> Vec<Self> {
        let mut similar = Vec::from([trim, unquote].map(|clean| {
            // An empty filter would suggest every journal.
            let cleaned = |text| filled(clean(text)).unwrap_or(text).to_owned();
            Self {
                subject: cleaned(&self.subject),
                reference: cleaned(&self.reference),
                ..self.clone()
            }
        }));
        similar.dedup();
        similar.retain(|other| other != self && self.after.is_empty());
        similar
    }

    fn parse(&self) -> Result<JournalFilter, Problem> {
        let mut filter = JournalFilter::new().page_size(PAGE_SIZE);
        if let Some(subject) = filled(&self.subject) {
            filter = filter.subject(subject);
        }
        if let Some(reference) = filled(&self.reference) {
            filter = filter.reference(reference);
        }
        if let Some(name) = filled(trim(&self.workflow)) {
            filter = filter.workflow(name);
        }
        if let Some(route) = filled(trim(&self.route)) {
            filter = filter.route(route);
        }
        if let Some(name) = filled(trim(&self.last_step)) {
            filter = filter.last_step(name);
        }
        if let Some(parked) = flag("parked", &self.parked)? {
            filter = filter.parked(parked);
        }
        if let Some(paused) = flag("paused", &self.paused)? {
            filter = filter.paused(paused);
        }
        if let Some(waiting) = flag("waiting", &self.waiting)? {
            filter = filter.waiting(waiting);
        }
        if let Some(in_doubt) = flag("in_doubt", &self.in_doubt)? {
            filter = filter.in_doubt(in_doubt);
        }
        if let Some(overdue) = flag("overdue", &self.overdue)? {
            filter = filter.overdue(overdue);
        }
        if let Some(age) = age(&self.older_than)? {
            filter = filter.older_than(age);
        }
        if let Some(age) = age(&self.stuck_for)? {
            filter = filter.stuck_for(age);
        }
        if let Some(cursor) = filled(trim(&self.after)) {
            filter = filter.after(cursor.parse()?);
        }
        Ok(filter)
    }
}

fn age(field: &str) -> Result<Option<Duration>, Problem> {
    let age = filled(trim(field))
        .map(humantime::parse_duration)
        .transpose();
    age.map_err(|_| Problem::invalid("the age must be a duration such as 15m, 2h or 3d"))
}

fn flag(name: &str, field: &str) -> Result<Option<bool>, Problem> {
    let flag = filled(trim(field)).map(str::parse).transpose();
    flag.map_err(|_| Problem::invalid(format!("`{name}` must be `true` or `false`")))
}

#[derive(Serialize)]
pub(super) struct JournalListView {
    journals: Vec<JournalView>,
    next: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    total: Option<usize>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    suggestions: Vec<JournalView>,
    note: &'static str,
}

#[derive(Template)]
#[template(path = "admin/journal_list.html")]
struct ListPage<'a> {
    layout: &'a Layout,
    query: ListQuery,
    list: Option<JournalListView>,
}

pub(super) async fn page(
    State(admin): State<Admin>,
    mut layout: Layout,
    query: Result<Query<ListQuery>, QueryRejection>,
) -> Result<Response, Problem> {
    let Query(query) = query?;
    let list = layout.value_or_banner(read(&admin, &query).await);
    Ok(layout.render(&ListPage {
        layout: &layout,
        query,
        list,
    }))
}

pub(super) async fn json(
    State(admin): State<Admin>,
    query: Result<Query<ListQuery>, QueryRejection>,
) -> Result<Json<JournalListView>, Problem> {
    read(&admin, &query?.0).await.map(Json)
}

async fn read(admin: &Admin, query: &ListQuery) -> Result<JournalListView, Problem> {
    let (operator, filter) = (admin.runtime.operator(), query.parse()?);
    let total = match flag("count", &query.count)? {
        Some(true) => Some(operator.count(&filter).await?),
        _ => None,
    };
    let page = operator.journals(&filter).await?;
    let mut suggestions = Vec::new();
    for similar in query.similar() {
        if page.journals.is_empty() && suggestions.is_empty() {
            suggestions = operator.journals(&similar.parse()?).await?.journals;
        }
    }
    Ok(JournalListView {
        journals: page
            .journals
            .into_iter()
            .map(JournalView::for_list)
            .collect(),
        suggestions: suggestions.into_iter().map(JournalView::for_list).collect(),
        next: page.next.map(|cursor| cursor.to_string()),
        total,
        note: UNLISTED,
    })
}
