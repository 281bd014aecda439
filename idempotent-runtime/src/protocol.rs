//! Rules for idempotency keys from API standards, such as the Agentic Commerce Protocol.

use std::time::Duration;

use axum::http::{HeaderName, StatusCode};

use serde::Serialize;

const DAY: Duration = Duration::from_hours(24);

/// Marks a response that is not final, whatever its status. The client must keep the
/// key.
pub(crate) const UNFINISHED_HEADER: HeaderName = HeaderName::from_static("x-idempotent-unfinished");

/// The rules of an API standard for idempotency keys. The default is the IETF draft
/// `draft-ietf-httpapi-idempotency-key-header-07`. This example follows the [Universal Commerce
/// Protocol](Self::ucp), but has error responses of its own:
///
/// ```
/// use idempotent_runtime::{Caller, IdempotencyRuntime, Protocol};
///
/// let protocol = Protocol { error_body: Some(|problem| format!("{{\"error\":{:?}}}", problem.name)), ..Protocol::ucp() };
/// let runtime = IdempotencyRuntime::builder().caller(Caller::subject()).protocol(protocol).build()?;
/// # drop(runtime);
/// # Ok::<(), idempotent_runtime::Error>(())
/// ```
#[derive(Debug, Clone, Default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each `bool` is an independent rule"
)]
pub struct Protocol {
    /// Refuses every POST, PUT, PATCH and DELETE request without a key, even if its handler does
    /// not have the option `required`. As with that option, a handler fails closed unless it has
    /// the option `on_store_failure = "open"`.
    pub requires_key: bool,
    /// Returns the key in a header of each response, except if the request is refused before its
    /// key is used: the key is malformed, the caller is unknown, or an extractor does not accept
    /// the request.
    pub returns_key: bool,
    /// The header that marks a replay, instead of the setting `replay_header`.
    pub replay_header: Option<HeaderName>,
    /// Compares bodies as JSON values instead of bytes. The order of members and the spelling of
    /// numbers do not matter: `1.0` is `1`. `null` and a missing member differ.
    pub compares_json: bool,
    /// If this is true, `/orders/1` and `/orders/2` have keys of their own. Otherwise a key that
    /// was used on one of them is refused on the other. Does not apply to a handler with the option
    /// `key`.
    pub has_keys_per_path: bool,
    /// The status if a key was used for another request. Default 422.
    pub reused_status: Option<StatusCode>,
    /// No request with a key runs while the store is down. This replaces the setting
    /// `on_store_failure`. If a handler has the option `on_store_failure = "open"`, its requests
    /// with a key get a 500, because the option contradicts this rule.
    pub needs_store: bool,
    /// The lowest value that the setting and the option `retention` may have.
    pub min_retention: Duration,
    /// Writes the body of an error response as JSON. Default: a problem (RFC 9457).
    pub error_body: Option<fn(&ProblemDetails) -> String>,
}

impl Protocol {
    /// The rules of the Agentic Commerce Protocol, from section 6 of its RFC about checkouts. The
    /// [guide](crate::guide::settings#protocols) lists them.
    #[must_use]
    pub fn acp() -> Self {
        Self {
            requires_key: true,
            returns_key: true,
            replay_header: Some(HeaderName::from_static("idempotent-replayed")),
            compares_json: true,
            has_keys_per_path: true,
            min_retention: DAY,
            error_body: Some(acp_error),
            ..Self::default()
        }
    }

    /// The rules of the Universal Commerce Protocol, from the section "Replay Protection" of its
    /// page about signatures. The [guide](crate::guide::settings#protocols) lists them. The
    /// protocol recommends a `retention` of 48 hours, which you must set yourself.
    #[must_use]
    pub fn ucp() -> Self {
        Self {
            reused_status: Some(StatusCode::CONFLICT),
            needs_store: true,
            min_retention: DAY,
            ..Self::default()
        }
    }
}

/// The response to a refused request (RFC 9457).
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct ProblemDetails {
    /// The last part of `type`, such as `in-flight`. It is `about:blank` for a problem without a
    /// type of its own.
    #[serde(skip)]
    pub name: &'static str,
    /// The type of the problem, such as `urn:idempotency:in-flight`. It is `about:blank` if the
    /// status says enough.
    pub r#type: String,
    /// A short text for people.
    pub title: &'static str,
    /// The status of the response.
    pub status: u16,
    /// An explanation for people.
    pub detail: String,
    /// What a program does next. `same-key`: send the request again with the same key. `new-key`:
    /// correct the request, and send it with a new key. `never`: do not send it again, not with any
    /// key. `None` if the status says enough.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry: Option<&'static str>,
    /// The status of the first response, if its body was not stored, for example because it was too
    /// large. A retry then gets this problem instead of the first response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub original_status: Option<u16>,
}

fn acp_error(problem: &ProblemDetails) -> String {
    let code = match problem.name {
        "key-reused" => "idempotency_conflict".to_owned(),
        "in-flight" => "idempotency_in_flight".to_owned(),
        "key-missing" => "idempotency_key_required".to_owned(),
        "about:blank" => "request_failed".to_owned(),
        name => format!("idempotency_{}", name.replace('-', "_")),
    };
    let message = &problem.detail;
    serde_json::json!({ "type": "invalid_request", "code": code, "message": message }).to_string()
}
