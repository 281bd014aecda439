//! What all pages share: the layout, and how times are written.

use std::{
    fmt,
    time::{Duration, SystemTime},
};

use askama::Template;
use axum::{
    Extension,
    extract::{FromRequestParts, Request, rejection::ExtensionRejection},
    http::{Method, StatusCode, request::Parts},
    middleware::Next,
    response::{Html, IntoResponse as _, Response},
};
use humantime::format_rfc3339_seconds;
use serde::{Serialize, Serializer, de::DeserializeOwned};

use super::{
    Admin,
    notice::{self, Notice},
    operator::Operator,
    own_pauses::OwnPauses,
    problem::Problem,
};
use crate::clock;

/// The values of `layout.html`.
pub(super) struct Layout {
    pub(super) operator: Operator,
    pub(super) has_outbox: bool,
    /// Shown above the page. It also sets the status of the response.
    pub(super) problem: Option<Problem>,
    /// The script then keeps a reload, or "Back", from sending the form again.
    pub(super) is_form_response: bool,
    /// Taken before the store is read, so nothing on the page is older.
    pub(super) read_at: Timestamp,
    pub(super) own_pauses: OwnPauses,
    notice: Option<Notice>,
}

impl Layout {
    /// The report of the change that has led to this page.
    pub(super) fn notice<T: DeserializeOwned>(&self) -> Option<T> {
        self.notice.as_ref()?.read()
    }

    pub(super) fn with_banner(mut self, problem: Problem) -> Self {
        self.problem = Some(problem);
        self
    }

    /// Returns the value, or keeps the problem for the banner. The first problem stays.
    pub(super) fn value_or_banner<T>(&mut self, result: Result<T, Problem>) -> Option<T> {
        result
            .map_err(|problem| self.problem.get_or_insert(problem))
            .ok()
    }

    pub(super) fn render(&self, page: &impl Template) -> Response {
        let status = self
            .problem
            .as_ref()
            .map_or(StatusCode::OK, |problem| problem.status);
        let mut response = match page.render() {
            Ok(html) => (status, Html(html)).into_response(),
            Err(error) => {
                let detail = format!("the page cannot be rendered: {error}");
                Problem::new(StatusCode::INTERNAL_SERVER_ERROR, detail).into_response()
            }
        };
        if self.notice.is_some() {
            notice::remove(&mut response);
        }
        response
    }
}

impl FromRequestParts<Admin> for Layout {
    type Rejection = ExtensionRejection;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, Self::Rejection> {
        let Extension(operator) = Extension::from_request_parts(parts, admin).await?;
        Ok(Self {
            operator,
            #[cfg(feature = "messages")]
            has_outbox: admin.outbox.is_some(),
            #[cfg(not(feature = "messages"))]
            has_outbox: false,
            problem: None,
            is_form_response: parts.method == Method::POST,
            read_at: Timestamp(clock::system_time()),
            own_pauses: OwnPauses::of_request(&parts.headers),
            notice: Notice::of_request(&parts.headers),
        })
    }
}

#[derive(Template)]
#[template(path = "admin/problem.html")]
struct ProblemPage<'a> {
    layout: &'a Layout,
}

/// Turns the problem details that the handler of a page has returned into a page.
pub(super) async fn show_problem(layout: Layout, request: Request, next: Next) -> Response {
    let mut response = next.run(request).await;
    let Some(problem) = response.extensions_mut().remove() else {
        return response;
    };
    let layout = layout.with_banner(problem);
    layout.render(&ProblemPage { layout: &layout })
}

/// A form sends an empty string for a field that was not filled in.
pub(super) fn filled(field: &str) -> Option<&str> {
    Some(field).filter(|text| !text.is_empty())
}

/// A duration: a number in JSON, and `3 h 12 min` on a page.
#[derive(Serialize)]
pub(super) struct Seconds(pub(super) u64);

impl From<Duration> for Seconds {
    fn from(duration: Duration) -> Self {
        Self(duration.as_secs())
    }
}

impl fmt::Display for Seconds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let minutes = self.0 / 60;
        let hours = self.0 / 3600;
        match minutes {
            0 => write!(f, "{} s", self.0),
            1..60 => write!(f, "{minutes} min"),
            _ if hours < 24 => write!(f, "{hours} h {} min", minutes % 60),
            _ => write!(f, "{} d {} h", hours / 24, hours % 24),
        }
    }
}

/// A time: RFC 3339 in JSON, and `2026-12-24 18:00:00 UTC` on a page.
#[derive(PartialEq, Eq)]
pub(super) struct Timestamp(pub(super) SystemTime);

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_rfc3339_seconds(self.0))
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = format_rfc3339_seconds(self.0).to_string();
        write!(f, "{}UTC", time.replace(['T', 'Z'], " "))
    }
}
