//! A stand-in for a login: a cookie names the user, and the page exchanges it for tokens that expire.
//!
//! **Do not copy this file.** It asks for no password, and anybody can forge its cookies and tokens.

use std::time::{Duration, UNIX_EPOCH};

use axum::{
    Json,
    extract::{FromRequestParts, State},
    http::{
        HeaderMap, StatusCode,
        header::{AUTHORIZATION, CACHE_CONTROL, COOKIE},
        request::Parts,
    },
    response::IntoResponse,
};
use serde::Serialize;

/// The user of a token that has not expired.
pub(crate) struct User {
    pub(crate) name: String,
}

impl<S: Sync> FromRequestParts<S> for User {
    type Rejection = StatusCode;

    async fn from_request_parts(request: &mut Parts, _: &S) -> Result<Self, StatusCode> {
        user_of_token(&request.headers).ok_or(StatusCode::UNAUTHORIZED)
    }
}

#[derive(Serialize)]
struct Session {
    user: String,
    token: String,
}

pub(crate) async fn issue_token(
    State(lifetime): State<Duration>,
    headers: HeaderMap,
) -> Result<impl IntoResponse, StatusCode> {
    let user = user_of_cookie(&headers).ok_or(StatusCode::UNAUTHORIZED)?;
    let expires_at = unix_millis() + lifetime.as_millis();
    let session = Session {
        user: user.to_owned(),
        token: format!("{user}.{expires_at}"),
    };
    Ok(([(CACHE_CONTROL, "no-store")], Json(session)))
}

fn user_of_cookie(headers: &HeaderMap) -> Option<&str> {
    let mut cookies = headers.get(COOKIE)?.to_str().ok()?.split("; ");
    let user = cookies.find_map(|cookie| cookie.strip_prefix("shop_user="))?;
    (!user.is_empty()).then_some(user)
}

fn user_of_token(headers: &HeaderMap) -> Option<User> {
    let authorization = headers.get(AUTHORIZATION)?.to_str().ok()?;
    let (name, expires_at) = authorization.strip_prefix("Bearer ")?.rsplit_once('.')?;
    let is_valid = unix_millis() < expires_at.parse().ok()?;
    is_valid.then(|| User {
        name: name.to_owned(),
    })
}

fn unix_millis() -> u128 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()
}
