//! Why a request has failed. Pages show it as a banner, and the API sends problem details.

use std::fmt;

use axum::{
    Json,
    extract::rejection::{JsonRejection, QueryRejection},
    http::{StatusCode, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
};
use serde::{Serialize, Serializer};
use serde_json::json;

use crate::error::{Error, ErrorKind};

pub(super) struct Problem {
    pub(super) status: StatusCode,
    detail: String,
}

impl Problem {
    pub(super) fn new(status: StatusCode, detail: impl Into<String>) -> Self {
        Self {
            status,
            detail: detail.into(),
        }
    }

    pub(super) fn invalid(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::UNPROCESSABLE_ENTITY, detail)
    }

    pub(super) fn forbidden(detail: &str) -> Self {
        Self::new(StatusCode::FORBIDDEN, detail)
    }

    pub(super) fn unconfirmed() -> Self {
        Self::invalid("the change is not confirmed: tick the box, and send it again")
    }

    pub(super) fn stale() -> Self {
        Self::new(
            StatusCode::CONFLICT,
            "this request has changed since you read it, so nothing was stored now. An attempt or \
             another change came first, possibly your own if you sent it twice. Pause a workflow \
             to stop its attempts. Read the request again, and ask the provider again before you \
             decide",
        )
    }

    pub(super) fn not_open() -> Self {
        let detail = "this request has no open journal, so nothing was changed";
        Self::new(StatusCode::CONFLICT, detail)
    }

    pub(super) fn of_change(error: Error) -> Self {
        match error.kind() {
            ErrorKind::Conflict => Self::stale(),
            ErrorKind::Store => Self::new(
                StatusCode::SERVICE_UNAVAILABLE,
                format!(
                    "{error:#}. Nothing was changed, unless only the reply was lost. It is safe to \
                     send the same change again"
                ),
            ),
            _ => error.into(),
        }
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        match error.kind() {
            ErrorKind::Store => Self::new(StatusCode::SERVICE_UNAVAILABLE, format!("{error:#}")),
            _ => Self::invalid(format!("{error:#}")),
        }
    }
}

impl From<JsonRejection> for Problem {
    fn from(rejection: JsonRejection) -> Self {
        Self::new(rejection.status(), rejection.body_text())
    }
}

impl From<QueryRejection> for Problem {
    fn from(rejection: QueryRejection) -> Self {
        Self::new(rejection.status(), rejection.body_text())
    }
}

/// Writes the detail as a sentence.
impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (first, rest) = self
            .detail
            .split_at_checked(1)
            .unwrap_or(("", &self.detail));
        write!(f, "{}{rest}.", first.to_uppercase())
    }
}

impl Serialize for Problem {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let title = self.status.canonical_reason();
        json!({ "status": self.status.as_u16(), "title": title, "detail": self.detail })
            .serialize(serializer)
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        (
            self.status,
            [(CONTENT_TYPE, "application/problem+json")],
            Json(self),
        )
            .into_response()
    }
}
