//! Finds the [`Verdict`] on a response.

use std::{convert::Infallible, fmt, sync::Arc};

use axum::{
    http::{StatusCode, response::Parts},
    response::{IntoResponseParts, ResponseParts},
};

use crate::{
    runtime::{Runtime, VerdictFn},
    verdict::Verdict,
};

/// The option `verdict` of an attribute or a layer.
#[derive(Clone)]
pub enum VerdictRule {
    /// `#[idempotent]`, which sees the response of the handler itself.
    Attribute(Option<fn(&Parts) -> Verdict>),
    /// The layer, which may also see the response of another layer.
    Layer(Option<Arc<VerdictFn>>),
}

impl VerdictRule {
    /// Decides whether a response is stored.
    pub(super) fn verdict(&self, runtime: &Runtime, response: &Parts) -> Verdict {
        if let Some(verdict) = response.extensions.get::<Verdict>() {
            return *verdict;
        }
        match self {
            Self::Attribute(Some(verdict)) => verdict(response),
            Self::Layer(Some(verdict)) => verdict(response),
            // A timeout below the layer may have cancelled the handler. The function of the runtime
            // would take it for an ordinary error, and free the key.
            _ if self.is_layer() && is_timeout(response.status) => Verdict::OutcomeUnknown,
            _ => runtime.verdict(response),
        }
    }

    /// Below the layer, the extractors of the handler run after the claim.
    pub(super) fn is_layer(&self) -> bool {
        matches!(self, Self::Layer(_))
    }
}

fn is_timeout(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::REQUEST_TIMEOUT | StatusCode::GATEWAY_TIMEOUT
    )
}

impl fmt::Debug for VerdictRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VerdictRule").finish_non_exhaustive()
    }
}

impl IntoResponseParts for Verdict {
    type Error = Infallible;

    fn into_response_parts(self, mut parts: ResponseParts) -> Result<ResponseParts, Infallible> {
        parts.extensions_mut().insert(self);
        Ok(parts)
    }
}
