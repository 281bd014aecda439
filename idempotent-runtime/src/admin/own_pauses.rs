//! Remembers which pauses an operator has begun, because a journal does not say who has paused it.
//!
//! Each pause has its own control version, and a cookie keeps the versions of the operator's own
//! pauses. If the cookie is lost, the pages warn of a pause that is in fact the operator's own.

use axum::{http::HeaderMap, response::Response};
use sha2::{Digest as _, Sha256};

use super::{cookie, operator::Operator};
use crate::operator::control_version::ControlChange;

const COOKIE: &str = "idempotency_pauses";
const MAX_AGE_SECONDS: u32 = 7 * 24 * 60 * 60;
const MAX_PAUSES: usize = 32;
const DIGEST_BYTES: usize = 8;

/// The digests of control versions, the newest first.
pub(super) struct OwnPauses(Vec<u8>);

impl OwnPauses {
    pub(super) fn of_request(headers: &HeaderMap) -> Self {
        Self(cookie::read(headers, COOKIE).unwrap_or_default())
    }

    pub(super) fn contains(&self, operator: &Operator, control_version: &str) -> bool {
        let wanted = digest(operator, control_version);
        self.0.chunks(DIGEST_BYTES).any(|own| own == wanted)
    }

    /// Adds the pause that `change` has begun, or the new version of an own pause. A colleague's
    /// pause stays the colleague's, whatever the operator does during it.
    pub(super) fn update(
        &self,
        operator: &Operator,
        change: ControlChange,
        response: &mut Response,
    ) {
        let ControlChange { before, after } = change;
        let is_own = !before.is_paused() || self.contains(operator, &before.to_string());
        if is_own && after.is_paused() {
            let mut digests = [&digest(operator, &after.to_string())[..], &self.0].concat();
            digests.truncate(MAX_PAUSES * DIGEST_BYTES);
            cookie::set(response, COOKIE, &digests, MAX_AGE_SECONDS);
        }
    }
}

/// Includes the name, because operators can share a browser.
fn digest(operator: &Operator, control_version: &str) -> [u8; DIGEST_BYTES] {
    let digest = Sha256::digest(format!("{control_version} {}", operator.name));
    digest.first_chunk().copied().unwrap_or_default()
}
