//! The errors of Stripe's client.

use std::{error::Error, fmt};

use reqwest::Response;
use serde_json::Value;

#[derive(Debug)]
pub(crate) enum StripeError {
    /// No readable answer has arrived.
    Http(reqwest::Error),
    /// The body can contain a client secret, and errors are stored. So only its code is kept.
    Answer {
        status: u16,
        code: String,
        is_replay: bool,
    },
    /// Stripe has created the refund with this id, but the money has not gone back.
    RefundFailed(String),
}

impl StripeError {
    pub(super) async fn from_response(response: Response) -> Self {
        let status = response.status().as_u16();
        let mark = response.headers().get("Idempotent-Replayed");
        let is_replay = mark.is_some_and(|value| value == "true");
        let body: Value = response.json().await.unwrap_or_default();
        let field = |path| body.pointer(path).and_then(Value::as_str);
        let code = field("/error/code").or_else(|| field("/error/type"));
        let code = code.unwrap_or("no code").to_owned();
        Self::Answer {
            status,
            code,
            is_replay,
        }
    }

    /// True if this try cannot have had an effect. Stripe checks the API key and the rate limit
    /// before it runs a request.
    pub(crate) fn had_no_effect(&self) -> bool {
        match self {
            Self::Http(error) => error.is_connect(),
            _ => matches!(self.status(), Some(401 | 403 | 429)),
        }
    }

    /// True if each repeat with this key would get the same answer. A 503 can come from Stripe or
    /// from a gateway, so only the mark on its repeat tells whether Stripe has stored it.
    pub(super) fn is_final(&self) -> bool {
        matches!(self, Self::Answer { status, is_replay, .. }
            if *is_replay || matches!(status, 400 | 402 | 500))
    }

    pub(super) fn status(&self) -> Option<u16> {
        match self {
            Self::Answer { status, .. } => Some(*status),
            _ => None,
        }
    }

    pub(super) fn has_code(&self, expected: &str) -> bool {
        matches!(self, Self::Answer { code, .. } if code == expected)
    }
}

impl From<reqwest::Error> for StripeError {
    fn from(error: reqwest::Error) -> Self {
        Self::Http(error)
    }
}

impl fmt::Display for StripeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Http(_) => write!(f, "no readable answer from Stripe"),
            Self::Answer { status, code, .. } => write!(f, "Stripe answered {status} ({code})"),
            Self::RefundFailed(id) => write!(
                f,
                "the refund {id} has failed: pause the workflow, and refund by hand"
            ),
        }
    }
}

impl Error for StripeError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            Self::Http(error) => Some(error),
            _ => None,
        }
    }
}
