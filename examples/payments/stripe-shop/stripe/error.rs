//! The errors of Stripe's client.

use std::{error::Error, fmt};

use idempotent_runtime::BoxError;

/// A 402 with one of these codes reports a fault of Stripe or of the bank. The card may be good.
const TEMPORARY_CODES: [&str; 4] = [
    "issuer_not_available",
    "processing_error",
    "reenter_transaction",
    "try_again_later",
];

#[derive(Debug)]
pub(crate) enum StripeError {
    /// The request has not left this process.
    NotSent(BoxError),
    /// No readable answer has arrived.
    NoAnswer(BoxError),
    /// The body can contain a client secret, and errors are stored. So only its code is kept.
    Answer { status: u16, code: String },
}

impl StripeError {
    /// True if this try cannot have had an effect. Stripe checks the API key and the rate limit
    /// before it runs a request.
    pub(crate) fn had_no_effect(&self) -> bool {
        matches!(self, Self::NotSent(_)) || matches!(self.status(), Some(401 | 403 | 429))
    }

    /// True if Stripe rejects the parameters, or the state of the object.
    pub(super) fn is_invalid(&self) -> bool {
        matches!(self.status(), Some(400 | 404))
    }

    pub(super) fn is_decline(&self) -> bool {
        self.status() == Some(402) && !TEMPORARY_CODES.iter().any(|code| self.has_code(code))
    }

    pub(super) fn is_server_error(&self) -> bool {
        matches!(self.status(), Some(500..))
    }

    pub(super) fn has_code(&self, expected: &str) -> bool {
        matches!(self, Self::Answer { code, .. } if code == expected)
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
            Self::Answer { status, code } => write!(f, "Stripe answered {status} ({code})"),
        }
    }
}

impl Error for StripeError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            Self::NotSent(error) | Self::NoAnswer(error) => Some(error.as_ref()),
            Self::Answer { .. } => None,
        }
    }
}
