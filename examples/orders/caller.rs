//! Identifies the caller. FOR THE EXAMPLE ONLY: anybody who sends `Authorization: Bearer alice`
//! counts as Alice. A real service verifies the token first.

use std::net::SocketAddr;

use axum::{
    extract::{ConnectInfo, Request},
    http::{HeaderMap, StatusCode, header},
    middleware::Next,
    response::{IntoResponse, Response},
};
use idempotent_runtime::Subject;

/// The name of the caller, which the shop stores with an order.
#[derive(Clone)]
pub(crate) struct CallerName(pub(crate) String);

/// Adds the caller to the request: a [`Subject`] for the runtime, and a name for the handlers.
pub(crate) async fn identify(
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    mut request: Request,
    next: Next,
) -> Response {
    let name = match bearer(request.headers()) {
        Ok(Some(name)) => {
            request.extensions_mut().insert(Subject::new(&name));
            name
        }
        // The runtime identifies this caller by the address, because of `Caller::peer()`.
        Ok(None) => peer.ip().to_canonical().to_string(),
        Err(rejection) => return rejection.into_response(),
    };
    request.extensions_mut().insert(CallerName(name));
    next.run(request).await
}

fn bearer(headers: &HeaderMap) -> Result<Option<String>, (StatusCode, &'static str)> {
    let Some(value) = headers.get(header::AUTHORIZATION) else {
        return Ok(None);
    };
    value
        .to_str()
        .ok()
        .and_then(|value| value.strip_prefix("Bearer "))
        .map(str::trim)
        .filter(|name| !name.is_empty())
        .map(|name| Some(name.to_owned()))
        .ok_or((
            StatusCode::UNAUTHORIZED,
            "send `Authorization: Bearer <your name>`, or no such header",
        ))
}
