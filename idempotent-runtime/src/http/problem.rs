//! The responses to requests that are refused (RFC 9457).

use std::sync::Once;

use axum::{
    body::Body,
    extract::MatchedPath,
    http::{Extensions, HeaderValue, Method, StatusCode, header},
    response::Response,
};

use crate::{
    engine::Refusal,
    error::Error,
    metrics::RouteMetrics,
    protocol::{ProblemDetails, UNFINISHED_HEADER},
    record::Record,
    runtime::Runtime,
};

/// The problem type of a response whose status explains the problem (RFC 9457, section 4.2.1).
const BLANK: &str = "about:blank";

const GRPC_DETAIL: &str =
    "Idempotency keys are not supported for gRPC. The request was not processed.";

/// Why a request is refused.
#[derive(Debug, Clone, Copy)]
pub(super) enum Problem<'a> {
    KeyMissing,
    /// The reason. In the response it follows the name of the header, for example: "is blank".
    KeyMalformed(&'static str),
    /// The value of the option `key` cannot be a key. `None` if it is missing, although the handler
    /// requires a key.
    KeyInRequest(Option<&'a Error>),
    /// The handler has the option `shared_scope`, and the key is not a random UUID.
    KeyGuessable,
    CallerUnidentified,
    /// The service cannot handle any request of this kind, until somebody changes its code. The log
    /// says what is missing.
    SetupMistake,
    /// The engine does not let the request run.
    Refused(Refusal),
    /// An earlier attempt has succeeded, but the body of its response was not stored. This is its
    /// record.
    ResponseUnavailable(&'a Record),
    /// A step of the handler has failed.
    StepFailed,
    /// A retry has not met the steps of an earlier attempt.
    StepsDiverged,
    /// The caller has too many open journals.
    TooManyUnfinished,
    /// The body has more than this many bytes.
    BodyTooLarge(usize),
    /// A layer around the handler, such as `RequestBodyLimitLayer`, does not accept a body of this
    /// size.
    BodyOverLimit,
    BodyUnreadable,
    /// The client has exceeded `upload_timeout`.
    UploadStalled,
    /// A gRPC request has a key.
    Grpc,
}

impl Problem<'_> {
    /// The status, the type, the title and the detail.
    fn describe(&self, header: &str) -> (u16, &'static str, &'static str, String) {
        let (status, kind, title, detail) = match self {
            Self::KeyMissing => {
                let detail = format!(
                    "This operation needs the `{header}` header: send a new key with each new request, and the same key with its retries."
                );
                return (400, "key-missing", "Idempotency key missing", detail);
            }
            Self::KeyMalformed(why) => {
                let detail = format!("The `{header}` header {why}.");
                return (400, "key-malformed", "Idempotency key malformed", detail);
            }
            Self::KeyInRequest(None) => {
                let detail = "This operation uses an id from the request, such as the id of an event, as the idempotency key. This request does not contain the id.";
                (400, "key-missing", "Idempotency key missing", detail)
            }
            Self::KeyInRequest(Some(error)) => {
                let detail = format!(
                    "The service cannot use the idempotency key that it has found in this request: {error}."
                );
                return (400, "key-malformed", "Idempotency key malformed", detail);
            }
            Self::KeyGuessable => {
                let detail = "The idempotency key of this operation must be a random UUID (version 4 or 7). Keep it secret.";
                (400, "key-malformed", "Idempotency key malformed", detail)
            }
            Self::UploadStalled => {
                let detail = "The request body did not arrive in time. Send the request again with the same key.";
                (408, BLANK, "Request Timeout", detail)
            }
            Self::BodyTooLarge(limit) => {
                let detail = format!(
                    "The request body is larger than {limit} bytes, which is the limit for requests with an idempotency key."
                );
                return (413, BLANK, "Content Too Large", detail);
            }
            Self::BodyOverLimit => {
                let detail = "The request body is larger than this operation accepts.";
                (413, BLANK, "Content Too Large", detail)
            }
            Self::BodyUnreadable => (
                400,
                BLANK,
                "Bad Request",
                "The request body ended before it was complete.",
            ),
            Self::Grpc => (415, BLANK, "Unsupported Media Type", GRPC_DETAIL),
            Self::CallerUnidentified => {
                let detail = "The service cannot identify the caller, so it cannot use the key. The request was not processed.";
                (500, "caller-unidentified", "Caller unidentified", detail)
            }
            Self::SetupMistake => {
                let detail = "The service has a mistake in its set-up, which its log explains. When this is repaired, send the request again with the same key. If it has no key, first find out whether it has taken effect.";
                (
                    500,
                    "runtime-missing",
                    "Service not set up correctly",
                    detail,
                )
            }
            Self::StepFailed => {
                let detail = "A part of this request has failed, and other parts may have taken effect. Send it again with the same key.";
                (502, "step-failed", "Step failed", detail)
            }
            Self::StepsDiverged => {
                let detail = "An earlier attempt has taken effect in part, and cannot be continued now, because its data has changed. Do not use a new key: retry later with the same key, or contact the service.";
                (409, "steps-diverged", "Steps diverged", detail)
            }
            Self::TooManyUnfinished => {
                let detail = "You have too many unfinished requests, so this one was not processed. Retry the others until they finish, and then send this one again.";
                (
                    429,
                    "too-many-unfinished",
                    "Too many unfinished requests",
                    detail,
                )
            }
            Self::ResponseUnavailable(_) => {
                let detail = "This request has taken effect, at least in part, but its result is not available: look up what has happened, and do not send the request again.";
                (409, "response-unavailable", "Response unavailable", detail)
            }
            Self::Refused(refusal) => describe_refusal(*refusal),
        };
        (status, kind, title, detail.to_owned())
    }

    /// The name of the key header and the prefix of the problem types are settings of `runtime`.
    /// Without a runtime, the defaults are used.
    pub(super) fn response(&self, runtime: Option<&Runtime>) -> Response {
        let (base, header) = runtime.map_or(("urn:idempotency:", "idempotency-key"), |runtime| {
            (&*runtime.problem_base, runtime.settings.header.as_str())
        });
        let (status, kind, title, detail) = self.describe(header);
        let record = match self {
            Self::ResponseUnavailable(record) => Some(record),
            _ => None,
        };
        let reused = runtime.and_then(|runtime| runtime.protocol.reused_status);
        let reused = reused.filter(|_| kind == "key-reused");
        let status = reused.map_or(status, |status| status.as_u16());
        let document = ProblemDetails {
            name: kind,
            r#type: if kind == BLANK {
                kind.to_owned()
            } else {
                format!("{base}{kind}")
            },
            title,
            status,
            detail,
            retry: match kind {
                BLANK => None,
                "key-missing" | "key-malformed" => Some("new-key"),
                _ if matches!(self, Self::Refused(Refusal::KeyInUse)) => Some("same-key"),
                "key-reused" | "response-unavailable" => Some("never"),
                _ => Some("same-key"),
            },
            original_status: record.map(|record| record.status.as_u16()),
        };
        let (body, content_type) = match runtime.and_then(|runtime| runtime.protocol.error_body) {
            Some(write) => (write(&document).into(), "application/json"),
            None => (
                serde_json::to_vec(&document).unwrap_or_default(),
                "application/problem+json",
            ),
        };
        let mut response = Response::new(Body::from(body));
        *response.status_mut() = StatusCode::from_u16(status).unwrap_or_default();
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
        if matches!(kind, "in-flight" | "store-unavailable" | "overloaded") {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        // A protocol can replace the body, so the field `retry` is not enough.
        if let Self::Refused(Refusal::OutcomeUnknown | Refusal::KeyInUse) = self {
            headers.insert(UNFINISHED_HEADER, HeaderValue::from_static("true"));
        }
        if let Some(location) = record.and_then(|record| record.location()) {
            headers.insert(header::LOCATION, location.clone());
        }
        response
    }
}

impl Problem<'static> {
    /// A response that comes back through the handler. The problem stays in its extensions, so that
    /// the response is never stored, and can be written again with the settings of the runtime.
    pub(super) fn response_of_handler(self, runtime: Option<&Runtime>) -> Response {
        let mut response = self.response(runtime);
        response.extensions_mut().insert(self);
        response
    }

    /// True if the response still has the status and the headers of this problem. False if the
    /// handler has made its own response from a `StepError`. The body is not compared.
    pub(super) fn is_unchanged(self, response: &Response) -> bool {
        let own = self.response(None);
        own.status() == response.status() && own.headers() == response.headers()
    }
}

/// The status, the type, the title and the detail of a refusal by the engine.
fn describe_refusal(refusal: Refusal) -> (u16, &'static str, &'static str, &'static str) {
    match refusal {
        Refusal::KeyReused | Refusal::KeyInUse => {
            let detail = "This key was used for a different request, which may have taken effect. A retry must have the same path, query and body as before.";
            (422, "key-reused", "Idempotency key reused", detail)
        }
        Refusal::InFlight => {
            let detail = "A request with this key is still being processed, or was interrupted a moment ago: retry with the same key.";
            (409, "in-flight", "Request in flight", detail)
        }
        Refusal::OutcomeUnknown => {
            let detail = "This request may have taken effect, and the service has to find out first. Do not use a new key: retry later with the same key.";
            (409, "outcome-unknown", "Outcome unknown", detail)
        }
        Refusal::StoreUnavailable | Refusal::RecordUnreadable => {
            let detail = "The service cannot use its idempotency store now. Send this request again, with the same key if it has one.";
            (
                503,
                "store-unavailable",
                "Idempotency store unavailable",
                detail,
            )
        }
        Refusal::Overloaded => {
            let detail = "The service is processing too many requests: retry with the same key.";
            (503, "overloaded", "Overloaded", detail)
        }
        Refusal::TransactionFailed => {
            let detail = "The changes of this request were probably not saved. Send it again with the same key to find out. If it has no key, look up whether it has taken effect.";
            (500, "transaction-failed", "Transaction failed", detail)
        }
    }
}

/// The name of the problem type, such as `key-reused`.
pub(super) fn refusal_name(refusal: Refusal) -> &'static str {
    let (_, name, ..) = describe_refusal(refusal);
    name
}

/// The response to a request that the engine has refused.
pub(super) fn refuse(refusal: Refusal, runtime: &Runtime, metrics: &RouteMetrics) -> Response {
    match refusal {
        Refusal::KeyReused | Refusal::KeyInUse => metrics.conflict("body_mismatch"),
        Refusal::InFlight => metrics.conflict("in_flight"),
        Refusal::OutcomeUnknown => metrics.conflict("outcome_unknown"),
        _ => {}
    }
    Problem::Refused(refusal).response(Some(runtime))
}

/// Returns a 500 for a request that has a key or needs a transaction, because no runtime is
/// installed.
pub(super) fn no_runtime(method: &Method, extensions: &Extensions) -> Response {
    let route = extensions.get::<MatchedPath>().map(MatchedPath::as_str);
    tracing::error!(
        %method,
        route = route.unwrap_or("none"),
        "a request has an idempotency key or needs a transaction, but there is no runtime, so it gets a 500: call \
         `IdempotencyRuntime::embedded(..).install()` at start-up, or add `.layer(Extension(runtime))` to the \
         router, after its routes"
    );
    Problem::SetupMistake.response(None)
}

/// Rejects a gRPC request with a key.
pub(super) fn reject_grpc(extensions: &Extensions, runtime: &Runtime) -> Response {
    const UNIMPLEMENTED: HeaderValue = HeaderValue::from_static("12");
    tracing::error!(
        route = extensions.get::<MatchedPath>().map(MatchedPath::as_str),
        "a gRPC request with an idempotency key is rejected, because the HTTP status does not show the outcome of a gRPC call: take gRPC routes out of `IdempotencyLayer`, and call `IdempotencyRuntime::once` in their methods"
    );
    let mut response = Problem::Grpc.response(Some(runtime));
    let headers = response.headers_mut();
    headers.insert("grpc-status", UNIMPLEMENTED);
    headers.insert("grpc-message", HeaderValue::from_static(GRPC_DETAIL));
    response
}

/// Warns once that no runtime is installed. Requests without a key still work, so without this
/// warning nobody would notice the mistake until a request with a key gets a 500.
#[cold]
pub(super) fn warn_of_missing_runtime() {
    static WARNED: Once = Once::new();
    WARNED.call_once(|| {
        tracing::warn!(
            "no idempotency runtime is installed: a handler with `#[idempotent]` runs without protection against duplicates, and \
             a request with an idempotency key gets a 500. Call `IdempotencyRuntime::embedded(..).install()` at start-up, or \
             add `.layer(Extension(runtime))` to the router, after its routes"
        );
    });
}
