//! Carries the report of a change across the redirect that follows its form.
//!
//! The report is a cookie that the next page removes. In the address, it would survive a reload and
//! could be sent to others. In memory, it would be missing on another replica.

use axum::{
    http::HeaderMap,
    response::{IntoResponse as _, Redirect, Response},
};
use serde::{Serialize, de::DeserializeOwned};

use super::cookie;

const COOKIE: &str = "idempotency_notice";

/// The JSON of a report.
pub(super) struct Notice(Vec<u8>);

impl Notice {
    pub(super) fn of_request(headers: &HeaderMap) -> Option<Self> {
        cookie::read(headers, COOKIE).map(Self)
    }

    /// Returns `None` for the report of another kind of page.
    pub(super) fn read<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_slice(&self.0).ok()
    }
}

pub(super) fn redirect(location: &str, report: &impl Serialize) -> Response {
    let mut response = Redirect::to(location).into_response();
    let json = serde_json::to_vec(report).unwrap_or_default();
    cookie::set(&mut response, COOKIE, &json, 60);
    response
}

pub(super) fn remove(response: &mut Response) {
    cookie::set(response, COOKIE, &[], 0);
}
