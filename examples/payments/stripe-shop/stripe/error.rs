//! The errors of Stripe's client.

use std::{error::Error, fmt};

use idempotent_runtime::BoxError;
use serde::{Deserialize, Serialize};

/// These card errors report a fault of Stripe or of the bank, so an order counts them as a lost sale.
const TEMPORARY_CODES: [&str; 4] = [
    "issuer_not_available",
    "processing_error",
    "reenter_transaction",
    "try_again_later",
];

/// Stripe rejects the refund of a disputed payment. `README.md` tells the operator what to do.
const DISPUTE_CODES: [&str; 2] = ["charge_disputed", "refund_disputed_payment"];

/// A card error. A temporary one, such as `try_again_later`, is a decline too, because the card
/// networks count each try.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Decline {
    /// A later try may succeed.
    Soft,
    /// The bank forbids another try of this payment with this card.
    Hard,
}

impl Decline {
    /// The bank's `do_not_try_again` can arrive in either field.
    pub(super) fn from_codes(decline_code: Option<&str>, advice_code: Option<&str>) -> Self {
        if [decline_code, advice_code].contains(&Some("do_not_try_again")) {
            Self::Hard
        } else {
            Self::Soft
        }
    }
}

#[derive(Debug)]
pub(crate) enum StripeError {
    /// The request has not left this process.
    NotSent(BoxError),
    /// No readable answer has arrived.
    NoAnswer(BoxError),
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
        /// What the bank advises after a decline.
        advice_code: Option<String>,
    },
}

impl StripeError {
    /// True if this try cannot have had an effect. Stripe checks the API key and the rate limit
    /// before it runs a request.
    pub(crate) fn had_no_effect(&self) -> bool {
        matches!(self, Self::NotSent(_)) || matches!(self.status(), Some(401 | 403 | 429))
    }

    /// True if Stripe rejects the parameters, or the state of the object.
    pub(super) fn is_invalid(&self) -> bool {
        matches!(self.status(), Some(400 | 402 | 404)) && self.decline().is_none()
    }

    pub(super) fn decline(&self) -> Option<Decline> {
        match self {
            Self::Answer {
                is_card_error: true,
                decline_code,
                advice_code,
                ..
            } => Some(Decline::from_codes(
                decline_code.as_deref(),
                advice_code.as_deref(),
            )),
            _ => None,
        }
    }

    pub(super) fn is_temporary_decline(&self) -> bool {
        self.decline() == Some(Decline::Soft)
            && TEMPORARY_CODES.iter().any(|code| self.has_code(code))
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
            Self::NotSent(error) | Self::NoAnswer(error) => Some(error.as_ref()),
            Self::Unexpected(_) | Self::Answer { .. } => None,
        }
    }
}
