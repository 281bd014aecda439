//! Identifies the caller. This example knows only two tokens. A real service verifies a session or
//! a signed token.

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
    let name = match authenticate(request.headers()) {
        Ok(Some(name)) => {
            request.extensions_mut().insert(Subject::new(name));
            name.to_owned()
        }
        // The runtime identifies this caller by the address, because of `Caller::peer()`.
        Ok(None) => peer.ip().to_canonical().to_string(),
        Err(rejection) => return rejection.into_response(),
    };
    request.extensions_mut().insert(CallerName(name));
    next.run(request).await
}

/// Returns the name of the user, or `None` for a guest.
fn authenticate(headers: &HeaderMap) -> Result<Option<&'static str>, (StatusCode, &'static str)> {
    match headers.get(header::AUTHORIZATION) {
        None => Ok(None),
        Some(token) if token == "Bearer alice" => Ok(Some("alice")),
        Some(token) if token == "Bearer bob" => Ok(Some("bob")),
        Some(_) => Err((
            StatusCode::UNAUTHORIZED,
            "send `Authorization: Bearer alice` or `Bearer bob`, or no such header",
        )),
    }
}
