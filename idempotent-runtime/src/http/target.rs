//! The path and the query of a request, as the client has sent them and as they were routed.
//!
//! Nesting alone changes neither the storage key nor the fingerprint. So a retry still finds its
//! record after a new version of the service has nested its routers in another way.

use axum::{
    extract::{FromRequestParts, NestedPath, OriginalUri, RawPathParams},
    http::{Uri, request::Parts, uri::PathAndQuery},
};
use futures_util::FutureExt;

use crate::key::without_names;

pub(super) struct Target<'a> {
    sent: &'a Uri,
    /// The route prefix that nested routers have removed from `routed`, such as `/shops/{id}`.
    prefix: &'a str,
    routed: &'a Uri,
    /// After a rewrite, the parameters of `prefix` are in neither URI.
    parameters: Option<RawPathParams>,
}

impl<'a> Target<'a> {
    pub(super) fn of(parts: &'a mut Parts) -> Self {
        let parameters = RawPathParams::from_request_parts(parts, &()).now_or_never();
        let original = parts.extensions.get::<OriginalUri>();
        let prefix = parts.extensions.get().map_or("", NestedPath::as_str);
        Self {
            sent: original.map_or(&parts.uri, |original| &original.0),
            prefix: prefix.trim_end_matches('/'),
            routed: &parts.uri,
            parameters: parameters.and_then(Result::ok),
        }
    }

    /// The path as sent, for a storage key. After a rewrite, a second line has the path as routed.
    pub(super) fn paths(&self) -> Vec<u8> {
        let mut paths = self.sent.path().as_bytes().to_vec();
        if self.is_path_rewritten() {
            self.push_routed(&mut paths, self.routed.path());
        }
        paths
    }

    /// The whole target, for a fingerprint.
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = path_and_query(self.sent).as_bytes().to_vec();
        if self.is_path_rewritten() || self.sent.query() != self.routed.query() {
            self.push_routed(&mut bytes, path_and_query(self.routed));
        }
        for (_, value) in self.parameters.iter().flatten() {
            // No UTF-8 string contains this byte.
            bytes.push(0xff);
            bytes.extend_from_slice(value.as_bytes());
        }
        bytes
    }

    fn push_routed(&self, bytes: &mut Vec<u8>, routed: &str) {
        bytes.push(b'\n');
        bytes.extend_from_slice(&without_names(self.prefix));
        bytes.extend_from_slice(routed.as_bytes());
    }

    /// False if the path as sent consists of the prefix and the path as routed.
    fn is_path_rewritten(&self) -> bool {
        let sent = self.sent.path();
        let routed = self.routed.path();
        // A router that is nested at `/orders` sees the path `/orders` as `/`.
        let removed = sent
            .strip_suffix(routed)
            .or_else(|| (routed == "/").then_some(sent));
        !removed.is_some_and(|removed| matches_route(removed, self.prefix))
    }
}

fn matches_route(path: &str, route: &str) -> bool {
    let mut segments = path.split('/');
    let has_all_segments = route.split('/').all(|pattern| {
        let segment = segments.next();
        segment.is_some_and(|segment| segment == pattern || pattern.starts_with('{'))
    });
    has_all_segments && segments.next().is_none()
}

fn path_and_query(uri: &Uri) -> &str {
    uri.path_and_query().map_or("/", PathAndQuery::as_str)
}
