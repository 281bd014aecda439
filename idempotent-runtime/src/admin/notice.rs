//! Carries the report of a change across the redirect that follows its form.
//!
//! The report is a cookie that the next page removes. In the address, it would survive a reload and
//! could be sent to others. In memory, it would be missing on another replica.

use axum::{
    http::{HeaderMap, HeaderValue, header},
    response::{IntoResponse as _, Redirect, Response},
};
use serde::{Serialize, de::DeserializeOwned};

const PREFIX: &str = "idempotency_notice=";
/// Without `Path`, the cookie belongs to the directory of the pages, wherever they are mounted.
const ATTRIBUTES: &str = "HttpOnly; SameSite=Strict";

/// The JSON of a report.
pub(super) struct Notice(Vec<u8>);

impl Notice {
    pub(super) fn of_request(headers: &HeaderMap) -> Option<Self> {
        let lines = headers.get_all(header::COOKIE).iter();
        let mut cookies = lines.flat_map(|line| line.as_bytes().split(|&byte| byte == b';'));
        let value = cookies.find_map(|cookie| cookie.trim_ascii().strip_prefix(PREFIX.as_bytes()));
        const_hex::decode(value?).ok().map(Self)
    }

    /// Returns `None` for the report of another kind of page.
    pub(super) fn read<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_slice(&self.0).ok()
    }
}

pub(super) fn redirect(location: &str, report: &impl Serialize) -> Response {
    let mut response = Redirect::to(location).into_response();
    let json = serde_json::to_vec(report).unwrap_or_default();
    set_cookie(&mut response, &const_hex::encode(json), 60);
    response
}

pub(super) fn remove(response: &mut Response) {
    set_cookie(response, "", 0);
}

fn set_cookie(response: &mut Response, value: &str, seconds: u32) {
    let cookie = format!("{PREFIX}{value}; Max-Age={seconds}; {ATTRIBUTES}");
    if let Ok(cookie) = HeaderValue::try_from(cookie) {
        response.headers_mut().append(header::SET_COOKIE, cookie);
    }
}
