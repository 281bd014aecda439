//! The response to a test request, as the message of a failed check shows it.

use std::fmt;

use axum::{
    Router,
    body::{Body, to_bytes},
    extract::Request,
    http::{HeaderName, StatusCode, header, response},
    response::Response,
};
use bytes::Bytes;
use tower_service::Service as _;

const MAX_SHOWN_CHARACTERS: usize = 400;

/// Why a handler with `own_transaction` gives every request a 5xx.
pub(super) const OWN_TRANSACTION_FAILURES: &str = "\
- The handler calls `prepare_record`, but lacks the option `own_transaction`.
- The runtime has no `PostgresStore`, or that store is in another database than your tables.
- The handler does not execute the statement of `prepare_record`, or does not commit.
- The handler writes through the pool, or executes the statement after the commit.";

pub(super) async fn read(body: Body) -> Result<Bytes, String> {
    let body = to_bytes(body, usize::MAX).await;
    body.map_err(|error| format!("the body of the request or a response cannot be read: {error}"))
}

pub(super) struct BufferedResponse {
    pub(super) head: response::Parts,
    pub(super) body: Bytes,
}

impl BufferedResponse {
    pub(super) async fn fetch(mut app: Router, request: Request) -> Result<Self, String> {
        let Ok(response) = app.call(request).await;
        let (head, body) = response.into_parts();
        let body = read(body).await?;
        Ok(Self { head, body })
    }

    pub(super) fn into_response(self) -> Response {
        Response::from_parts(self.head, self.body.into())
    }

    pub(super) fn has_header(&self, name: &HeaderName) -> bool {
        self.head.headers.contains_key(name)
    }

    pub(super) fn is_error(&self) -> bool {
        self.head.status >= StatusCode::BAD_REQUEST
    }

    pub(super) fn is_in_flight(&self) -> bool {
        match self.head.status {
            StatusCode::CONFLICT => self.has_header(&header::RETRY_AFTER),
            // This is its status for a handler with the option `key`.
            StatusCode::SERVICE_UNAVAILABLE => self.is_problem("in-flight"),
            _ => false,
        }
    }

    /// A protocol may use snake case for the name.
    pub(super) fn is_problem(&self, name: &str) -> bool {
        let body = String::from_utf8_lossy(&self.body);
        self.is_error() && body.replace('_', "-").contains(name)
    }
}

impl fmt::Display for BufferedResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let body = String::from_utf8_lossy(&self.body);
        write!(f, "{} `{body:.MAX_SHOWN_CHARACTERS$}`", self.head.status)
    }
}
