//! The middleware in front of every route.

use std::sync::Arc;

use axum::{
    extract::{Request, State},
    http::{HeaderValue, header, request::Parts, uri::Authority},
    middleware::Next,
    response::{IntoResponse as _, Response},
};
use futures_util::future::BoxFuture;

use super::{operator::Operator, problem::Problem};

const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; \
    form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

pub(super) type Authorize =
    Arc<dyn Fn(Parts) -> BoxFuture<'static, Result<Operator, Response>> + Send + Sync>;

pub(super) async fn add_security_headers(mut response: Response) -> Response {
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_FRAME_OPTIONS, "DENY"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
        // With `no-referrer`, browsers would send our own forms with `Origin: null`.
        (header::REFERRER_POLICY, "same-origin"),
    ] {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}

pub(super) async fn require_operator(
    State(authorize): State<Authorize>,
    request: Request,
    next: Next,
) -> Result<Response, Response> {
    let (mut parts, body) = request.into_parts();
    let operator = authorize(parts.clone()).await?;
    // A missing header or claim easily turns into an empty string.
    if operator.name.trim().is_empty() {
        let detail = "the operator has no name: check the function that was given to `Admin::new`";
        return Err(Problem::forbidden(detail).into_response());
    }
    parts.extensions.insert(operator);
    Ok(next.run(Request::from_parts(parts, body)).await)
}

pub(super) async fn reject_cross_origin(request: Request, next: Next) -> Result<Response, Problem> {
    // Links from other sites are allowed. A script on another site sends `Origin`, and must not
    // read anything, even if the CORS layer of the application would let it.
    let is_plain_read =
        request.method().is_safe() && !request.headers().contains_key(header::ORIGIN);
    if is_plain_read || is_same_origin(&request) {
        return Ok(next.run(request).await);
    }
    let origin = request.headers().get(header::ORIGIN);
    tracing::warn!(
        ?origin,
        "the admin router has rejected a cross-origin request: if it came from the admin pages, \
         let the proxy keep the header `Host`"
    );
    Err(Problem::forbidden(
        "this request may come from another site: use the form on the admin page, or send \
         `Content-Type: application/json` from a program. A proxy must keep the header `Host`",
    ))
}

/// Uses only headers that a page cannot forge, so replicas need no shared secret for tokens.
fn is_same_origin(request: &Request) -> bool {
    let header = |name| {
        let value = request.headers().get(name)?;
        Some(value.to_str().unwrap_or_default())
    };
    if let Some(site) = header("sec-fetch-site") {
        return site == "same-origin";
    }
    // Browsers send `Sec-Fetch-Site` only over HTTPS and to loopback addresses.
    if let Some(origin) = header("origin") {
        let host = header("host").or_else(|| request.uri().authority().map(Authority::as_str));
        return origin
            .split_once("://")
            .is_some_and(|(_, authority)| Some(authority) == host);
    }
    // A browser never sends this content type to another origin without the header `Origin`.
    header("content-type").and_then(|value| value.split(';').next()) == Some("application/json")
}
