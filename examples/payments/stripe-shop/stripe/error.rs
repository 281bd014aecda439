//! The errors of Stripe's client.

use std::{error::Error, fmt};

use reqwest::Response;
use serde_json::Value;

/// These card errors report a fault of Stripe or of the bank, so an order counts them as a lost sale.
const TEMPORARY_CODES: [&str; 4] = [
    "issuer_not_available",
    "processing_error",
    "reenter_transaction",
    "try_again_later",
];

/// Stripe rejects the refund of a disputed payment. `README.md` tells the operator what to do.
const DISPUTE_CODES: [&str; 2] = ["charge_disputed", "refund_disputed_payment"];

#[derive(Debug)]
pub(crate) enum StripeError {
    /// The request has not left this process.
    NotSent(reqwest::Error),
    /// No readable answer has arrived.
    NoAnswer(reqwest::Error),
    /// A 2xx has an unknown status, or lacks a field. The request may have had its effect.
    Unexpected(serde_json::Error),
    /// The body can contain a client secret, and errors are stored. So only these fields are kept.
    Answer {
        status: u16,
        code: String,
        /// The name of the parameter that Stripe rejects.
        param: Option<String>,
        is_card_error: bool,
        /// Most card errors have the code `card_declined`, and only this field has the reason.
        decline_code: Option<String>,
    },
}

impl StripeError {
    pub(super) fn from_network(error: reqwest::Error) -> Self {
        if error.is_connect() {
            Self::NotSent(error)
        } else {
            Self::NoAnswer(error)
        }
    }

    pub(super) async fn from_answer(response: Response) -> Self {
        let status = response.status().as_u16();
        let body: Value = response.json().await.unwrap_or_default();
        let field = |path| body.pointer(path).and_then(Value::as_str);
        let code = field("/error/code").or_else(|| field("/error/type"));
        Self::Answer {
            status,
            code: code.unwrap_or("no code").to_owned(),
            param: field("/error/param").map(str::to_owned),
            is_card_error: field("/error/type") == Some("card_error"),
            decline_code: field("/error/decline_code").map(str::to_owned),
        }
    }

    /// True if this try cannot have had an effect. Stripe checks the API key and the rate limit
    /// before it runs a request.
    pub(crate) fn had_no_effect(&self) -> bool {
        matches!(self, Self::NotSent(_)) || matches!(self.status(), Some(401 | 403 | 429))
    }

    /// True if Stripe rejects the parameters, or the state of the object.
    pub(super) fn is_invalid(&self) -> bool {
        matches!(self.status(), Some(400 | 402 | 404)) && !self.is_decline()
    }

    pub(super) fn is_decline(&self) -> bool {
        matches!(self, Self::Answer { is_card_error, .. } if *is_card_error)
    }

    pub(super) fn is_temporary_decline(&self) -> bool {
        self.is_decline() && TEMPORARY_CODES.iter().any(|code| self.has_code(code))
    }

    pub(super) fn is_server_error(&self) -> bool {
        matches!(self.status(), Some(500..))
    }

    pub(super) fn has_code(&self, expected: &str) -> bool {
        let Self::Answer {
            code, decline_code, ..
        } = self
        else {
            return false;
        };
        code == expected || decline_code.as_deref() == Some(expected)
    }

    fn status(&self) -> Option<u16> {
        match self {
            Self::Answer { status, .. } => Some(*status),
            _ => None,
        }
    }
}

impl fmt::Display for StripeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotSent(_) => write!(f, "the request was not sent to Stripe"),
            Self::NoAnswer(_) => write!(f, "no readable answer from Stripe"),
            Self::Unexpected(error) => write!(f, "unexpected answer from Stripe: {error}"),
            Self::Answer {
                status,
                code,
                param,
                decline_code,
                ..
            } => {
                write!(f, "Stripe answered {status} ({code})")?;
                if let Some(param) = param {
                    write!(f, " for the parameter `{param}`")?;
                }
                if let Some(reason) = decline_code {
                    write!(f, ": {reason}")?;
                }
                if DISPUTE_CODES.contains(&code.as_str()) {
                    write!(f, ": pause this workflow until the dispute has ended")?;
                }
                Ok(())
            }
        }
    }
}

impl Error for StripeError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            Self::NotSent(error) | Self::NoAnswer(error) => Some(error),
            Self::Unexpected(_) | Self::Answer { .. } => None,
        }
    }
}
