//! Reads and sets the cookies of the pages. Their values are bytes, written as hexadecimal digits.

use axum::{
    http::{HeaderMap, HeaderValue, header},
    response::Response,
};

/// Without `Path`, a cookie belongs to the directory of the pages, wherever they are mounted.
const ATTRIBUTES: &str = "HttpOnly; SameSite=Strict";

pub(super) fn read(headers: &HeaderMap, name: &str) -> Option<Vec<u8>> {
    let lines = headers.get_all(header::COOKIE).iter();
    let mut cookies = lines.flat_map(|line| line.as_bytes().split(|&byte| byte == b';'));
    let prefix = format!("{name}=");
    let value = cookies.find_map(|cookie| cookie.trim_ascii().strip_prefix(prefix.as_bytes()));
    const_hex::decode(value?).ok()
}

pub(super) fn set(response: &mut Response, name: &str, value: &[u8], max_age_seconds: u32) {
    let value = const_hex::encode(value);
    let cookie = format!("{name}={value}; Max-Age={max_age_seconds}; {ATTRIBUTES}");
    if let Ok(cookie) = HeaderValue::try_from(cookie) {
        response.headers_mut().append(header::SET_COOKIE, cookie);
    }
}
