//! Rules for idempotency keys from API standards, such as the Agentic Commerce Protocol.

use std::{mem, time::Duration};

use axum::http::{HeaderMap, HeaderName, StatusCode};
use serde::Serialize;
use serde_json::json;

use crate::settings::{OnStoreFailure, Settings};

const DAY: Duration = Duration::from_hours(24);

/// Marks a response that is not final, whatever its status. The client must keep the key. A handler
/// may pass this header on from another service, but it is never stored.
pub(crate) const UNFINISHED_HEADER: HeaderName = HeaderName::from_static("x-idempotent-unfinished");

/// A handler may return a response of another service with the headers of this library. They must
/// not be stored, because they would be wrong for the first response or for its replays.
pub(crate) fn remove_own_headers(headers: &mut HeaderMap, settings: &Settings) {
    headers.remove(&settings.replay_header);
    headers.remove(UNFINISHED_HEADER);
}

/// The rules of an API standard for idempotency keys. The default is the IETF draft
/// `draft-ietf-httpapi-idempotency-key-header-09`. This example follows the draft, but has
/// error responses of its own:
///
/// ```
/// use idempotent_runtime::{Caller, IdempotencyRuntime, MemoryStore, protocol::Protocol};
///
/// let protocol = Protocol::default()
///     .error_body(|problem| serde_json::json!({ "error": problem.name }).to_string());
/// let runtime = IdempotencyRuntime::builder(Caller::subject())
///     .store(MemoryStore::new())
///     .protocol(protocol)
///     .build()?;
/// # drop(runtime);
/// # Ok::<(), idempotent_runtime::Error>(())
/// ```
#[derive(Debug, Clone, Default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each `bool` is an independent rule"
)]
pub struct Protocol {
    pub(crate) requires_key: bool,
    pub(crate) returns_key: bool,
    pub(crate) compares_json: bool,
    pub(crate) has_keys_per_path: bool,
    pub(crate) reused_status: Option<StatusCode>,
    pub(crate) error_body: Option<fn(&ProblemDetails) -> String>,
    // What a preset requires of the settings. These fields have no setters.
    replay_header: Option<HeaderName>,
    pub(crate) needs_store: bool,
    pub(crate) min_retention: Duration,
}

impl Protocol {
    /// The rules of the Agentic Commerce Protocol, revision 2026-04-17, from section 6 of its RFC
    /// about checkouts. The [guide](crate::guide::errors#protocols) lists them.
    ///
    /// This preset turns on [`keys_per_path`](Self::keys_per_path), which changes how keys are
    /// stored. If you switch a running service to it, retries of earlier requests run again, as
    /// they do after a
    /// [move to another store](crate::guide::upgrades#moving-to-another-store-table-or-namespace).
    ///
    /// ACP also requires 4xx responses to be replayed. This preset does not do that, because
    /// storing a response **commits the writes of a handler with `transaction`**. Suppose that a
    /// handler marks an order as paid, and then returns a 402 to roll that back. With a stored 402,
    /// the order stays paid. If none of your handlers relies on such a rollback, add this
    /// `verdict`:
    ///
    /// ```
    /// use idempotent_runtime::{Caller, IdempotencyRuntime, Verdict, protocol::Protocol};
    ///
    /// let builder = IdempotencyRuntime::builder(Caller::subject())
    ///     .protocol(Protocol::acp())
    ///     .verdict(|response| match response.status.as_u16() {
    ///         // These statuses ask for a retry, so a replay would block the key for a day.
    ///         401 | 408 | 429 | 500.. => Verdict::Release,
    ///         _ => Verdict::Store,
    ///     });
    /// # drop(builder);
    /// ```
    ///
    /// This function keeps following that revision. A later revision with incompatible rules will
    /// get a new function.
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

    /// The rules of the Universal Commerce Protocol, revision 2026-04-08, from its REST binding for
    /// checkouts and the section "Replay Protection" of its page about signatures. The
    /// [guide](crate::guide::errors#protocols) lists them. The protocol recommends a `retention`
    /// of 48 hours, which you must set yourself.
    ///
    /// This function keeps following that revision. A later revision with incompatible rules will
    /// get a new function.
    #[must_use]
    pub fn ucp() -> Self {
        Self {
            reused_status: Some(StatusCode::CONFLICT),
            needs_store: true,
            error_body: Some(ucp_error),
            min_retention: DAY,
            ..Self::default()
        }
    }

    /// Rejects every POST, PUT, PATCH and DELETE request without a key, even if its handler does
    /// not have the option `required`. As with that option, a handler fails closed unless it has
    /// the option `on_store_failure = "open"`. Default `false`.
    #[must_use]
    pub fn require_key(mut self, enable: bool) -> Self {
        self.requires_key = enable;
        self
    }

    /// Returns the key in a header of each response, except if the request is rejected before its
    /// key is used: the key is malformed, the caller is unknown, or an extractor does not accept
    /// the request. Default `false`.
    #[must_use]
    pub fn echo_key(mut self, enable: bool) -> Self {
        self.returns_key = enable;
        self
    }

    /// Compares bodies as JSON values instead of bytes. The order of fields and the spelling of
    /// numbers do not matter: `1.0` is `1`. `null` and a missing field differ. A JSON body over
    /// Axum's `DefaultBodyLimit` then gets a 413, whatever the handler extracts. Default `false`.
    #[must_use]
    pub fn compare_json(mut self, enable: bool) -> Self {
        self.compares_json = enable;
        self
    }

    /// Scopes keys by path instead of by route, so that the same key can be used on both
    /// `/orders/1` and `/orders/2`. Otherwise a key that was used on one of these paths is rejected
    /// on the other. Does not apply to a handler with the option `key`. Default `false`.
    #[must_use]
    pub fn keys_per_path(mut self, enable: bool) -> Self {
        self.has_keys_per_path = enable;
        self
    }

    /// The status if a key was used with a different payload. It must be a 4xx. Default 422.
    #[must_use]
    pub fn reused_status(mut self, status: StatusCode) -> Self {
        self.reused_status = Some(status);
        self
    }

    /// Writes the body of an error response as JSON. Default: a problem (RFC 9457). If you have an
    /// OpenAPI document, [leave the default errors out of it](crate::guide::openapi).
    #[must_use]
    pub fn error_body(mut self, write: fn(&ProblemDetails) -> String) -> Self {
        self.error_body = Some(write);
        self
    }

    /// Makes the values that the protocol requires the defaults of `settings`. Returns an error message
    /// for each invalid rule, and for each setting in which the application has chosen otherwise.
    pub(crate) fn apply(&self, settings: &mut Settings) -> Vec<String> {
        let mut problems = Vec::new();
        if let Some(required) = &self.replay_header {
            let chosen = mem::replace(&mut settings.replay_header, required.clone());
            if settings.chosen.replay_header && chosen != required {
                problems.push(format!(
                    "`replay_header` is `{chosen}`, but the protocol requires `{required}`: remove \
                     the setting"
                ));
            }
        }
        let must_fail_closed = self.needs_store || self.requires_key;
        if must_fail_closed && settings.on_store_failure == OnStoreFailure::Open {
            problems.push(
                "`on_store_failure` is `open`, but the protocol requires `closed`: remove the \
                 setting"
                    .to_owned(),
            );
        }
        let (retention, min) = (settings.retention, self.min_retention);
        if retention < min {
            problems.push(format!(
                "`retention` is {retention:?}, but the protocol requires at least {min:?}"
            ));
        }
        if let Some(status) = self.reused_status
            && !status.is_client_error()
        {
            problems.push(format!("`reused_status` is {status}, but it must be a 4xx"));
        }
        problems
    }
}

/// The response to a rejected request (RFC 9457).
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ProblemDetails {
    /// The last part of `type`, such as `in-flight`. It is `about:blank` for a problem without a
    /// type of its own.
    #[serde(skip)]
    pub name: &'static str,
    /// The type of the problem, such as `urn:idempotency:in-flight`. It is `about:blank` if the
    /// status says enough.
    pub r#type: String,
    /// A short, human-readable summary.
    pub title: &'static str,
    /// The status of the response.
    pub status: u16,
    /// A human-readable explanation.
    pub detail: String,
    /// Whether the client may retry, and with which key. `None` if the status says enough.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry: Option<RetryAdvice>,
    /// The status of the first response, if its body was not stored, for example because it was too
    /// large. A retry then gets this problem instead of the first response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub original_status: Option<u16>,
    /// The [reference](crate::workflow::Steps::set_reference) of an unfinished workflow, such as an
    /// order number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reference: Option<String>,
}

/// What a client should do after a rejection: the field `retry` of [`ProblemDetails`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum RetryAdvice {
    /// `same-key`: retry with the same key.
    SameKey,
    /// `new-key`: fix the request, and send it with a new key.
    NewKey,
    /// `never`: do not retry, with any key.
    Never,
}

fn acp_error(problem: &ProblemDetails) -> String {
    let kind = match problem.status {
        503 => "service_unavailable",
        500.. => "processing_error",
        _ => "invalid_request",
    };
    let code = match problem.name {
        "key-reused" => "idempotency_conflict".to_owned(),
        "key-missing" => "idempotency_key_required".to_owned(),
        _ => error_code(problem),
    };
    json!({ "type": kind, "code": code, "message": problem.detail }).to_string()
}

fn ucp_error(problem: &ProblemDetails) -> String {
    json!({ "code": error_code(problem), "content": problem.detail }).to_string()
}

/// The name of a problem in snake case, such as `idempotency_in_flight`.
fn error_code(problem: &ProblemDetails) -> String {
    match problem.name {
        "about:blank" => "request_failed".to_owned(),
        name => format!("idempotency_{}", name.replace('-', "_")),
    }
}
