//! [`Steps`] as an extractor, [`StepError`] as a response, and which responses close a journal.

use std::sync::Arc;

use axum::{
    extract::FromRequestParts,
    http::{StatusCode, request::Parts},
    response::{IntoResponse, Response},
};

use super::{
    context::{BelowLayer, IS_KEY_ABSENT, IdempotencyContext},
    problem::Problem,
};
use crate::{
    engine::{Rejection, Request},
    runtime::{self, Verdict},
    steps::{Attempt, Ending, Observer, StepError, StepErrorKind, Steps},
};

impl<S: Sync> FromRequestParts<S> for Steps {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Response> {
        extract(parts).map_err(|problem| {
            let runtime = runtime::of(&parts.extensions).map(Arc::as_ref);
            problem.response_of_handler(runtime)
        })
    }
}

fn extract(parts: &mut Parts) -> Result<Steps, Problem<'static>> {
    if IS_KEY_ABSENT.try_with(|is_absent| *is_absent) == Ok(true) {
        return Err(Problem::KeyMissing);
    }
    let context = IdempotencyContext::of(&mut parts.extensions);
    let attempt = Arc::new(Attempt::new(parts.extensions.get::<Observer>().cloned()));
    if context.attempt().set(Arc::clone(&attempt)).is_err() {
        tracing::error!(
            "a request extracts `Steps` twice, so it gets a 500: extract it once, and pass `&mut Steps` to other functions"
        );
        return Err(Problem::Misconfigured);
    }
    // Below the layer, the key is claimed already. With the attribute, this happens after all
    // extractors.
    if let Some(run) = context.keyed_run() {
        check_setup(&run.request)?;
        if !run.is_guarded {
            return Err(Problem::Rejected(Rejection::StoreUnavailable));
        }
        attempt.begin(Arc::clone(&run.request));
    } else if parts.extensions.get::<BelowLayer>().is_some() && !parts.method.is_safe() {
        return Err(Problem::KeyMissing);
    }
    Ok(Steps::new(attempt))
}

/// Fails if `request` cannot have steps.
pub(super) fn check_setup(request: &Request) -> Result<(), Problem<'static>> {
    let mistake = if request.is_transactional() {
        "it has the option `transaction`, and no transaction may stay open during a call to another service: remove the option, and use `steps.transaction`"
    } else if request.store().journals().is_none() {
        "the store has no journals: use `PostgresStore`, `SqliteStore`, `RedisStore` or `MemoryStore`"
    } else {
        return Ok(());
    };
    tracing::error!(key = %request.key, handler = request.policy.handler, "a request to a handler with `Steps` gets a 500, because {mistake}");
    Err(Problem::Misconfigured)
}

/// Combines the verdict on a response with the state of the steps. `ending` is `None` if the
/// handler has not extracted `Steps`.
pub(super) fn final_verdict(
    request: &Request,
    ending: Option<Ending>,
    status: StatusCode,
    verdict: Verdict,
) -> Verdict {
    match ending {
        Some(Ending::Incomplete) => Verdict::Release,
        Some(Ending::Finished) => Verdict::Store,
        Some(Ending::Complete)
            if status == StatusCode::PAYMENT_REQUIRED && verdict == Verdict::Release =>
        {
            Verdict::Store
        }
        // A release has removed `Steps` from a handler below the layer. Its response must not close
        // the journal, but a retry must not run it again either.
        None if verdict == Verdict::Store && request.recorded_steps() > 0 => Verdict::Withhold,
        _ => verdict,
    }
}

impl IntoResponse for StepError {
    fn into_response(self) -> Response {
        let problem = match self.kind() {
            StepErrorKind::Failed | StepErrorKind::Timeout => Problem::StepFailed,
            StepErrorKind::OutcomeUnknown => Problem::Rejected(Rejection::OutcomeUnknown),
            StepErrorKind::Diverged => Problem::StepsDiverged,
            StepErrorKind::LeaseLost => Problem::Rejected(Rejection::InFlight),
            StepErrorKind::StoreUnavailable => Problem::Rejected(Rejection::StoreUnavailable),
            StepErrorKind::TooManyJournals => Problem::TooManyUnfinished,
            StepErrorKind::InvalidResult | StepErrorKind::Misuse => Problem::Misconfigured,
        };
        problem.response_of_handler(None)
    }
}
