//! Finds the caller of a request. Each caller has separate idempotency keys.

use std::{borrow::Cow, fmt, net::SocketAddr, sync::Arc};

use axum::{
    extract::{ConnectInfo, connect_info::MockConnectInfo},
    http::{HeaderMap, HeaderName, header, request::Parts},
    response::Response,
};
use base64::prelude::{BASE64_STANDARD, Engine as _};

use super::{
    idempotency_key::KeySource,
    placeholder::{has_value, is_placeholder},
    storage_key::{Part, Scope},
};

const CREDENTIAL_HEADERS: [&str; 4] = ["authorization", "cookie", "x-api-key", "x-auth-token"];

const SUBJECT_IGNORED: &str = "the request has a `Subject`, but the `Caller` of the runtime \
    ignores it, so users with the same token or address, and all users of `Caller::shared()`, \
    would get each other's responses. If each token belongs to one user, stop inserting the \
    `Subject`, which keeps the stored keys. Otherwise build the runtime with `Caller::subject()`. \
    Retries of earlier requests then run again, so read the section on moving to another store in \
    `guide::upgrades` first";

const SUBJECT_WITHOUT_VALUE: &str = "its `Subject` is blank, or consists of missing values and \
    punctuation, such as `null` or `_None_`, so it may stand for several users: identify users by \
    their ids, and give a request without a user no `Subject`";

/// The name of a caller, such as the id of a user or an account.
///
/// Your authentication middleware puts this value into the extensions of the request, where
/// [`Caller::subject`] finds it:
///
/// ```
/// use axum::{extract::Request, middleware::Next, response::Response};
/// use idempotent_runtime::Subject;
///
/// async fn authenticate(mut request: Request, next: Next) -> Response {
///     // .. verify the credentials, then:
///     request.extensions_mut().insert(Subject::new("user 42"));
///     next.run(request).await
/// }
/// ```
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Subject(Arc<str>);

impl Subject {
    /// Returns the subject with this name.
    ///
    /// If the name is blank, is the text `null` or `""`, or joins nothing but missing values, as
    /// `null:null` and `:` do, a request with a key gets a 500. Missing JSON values are formatted
    /// that way, so these names identify nobody. If users can choose such a name, identify them by
    /// their ids instead. A new request is also rejected if the name has more than 64 KiB.
    pub fn new(name: impl fmt::Display) -> Self {
        Self(name.to_string().into())
    }

    /// The name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The name, or `None` if it is blank or joins nothing but missing values. A single word such
    /// as `None` can be the name of a user.
    pub(crate) fn name(&self) -> Option<&str> {
        let name = &*self.0;
        (has_value(name) || is_placeholder(name)).then_some(name)
    }

    /// Like [`name`](Self::name), but also `None` for `null`. Only the option `subject` knows the
    /// type, and can tell JSON `null` from a string.
    pub(crate) fn untyped_name(&self) -> Option<&str> {
        self.name().filter(|name| *name != "null")
    }
}

impl fmt::Debug for Subject {
    /// Hides the name, because it can be the name of a person.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Subject(..)")
    }
}

/// What a [`Source`] has found in a request.
enum Found<'a> {
    Subject(Cow<'a, Subject>),
    /// Where the bytes come from, such as `Part::Peer`, and the bytes that identify the caller.
    Other(Part, Cow<'a, [u8]>),
}

type Resolver = dyn Fn(&Parts) -> Result<Option<Subject>, Response> + Send + Sync;

#[derive(Clone)]
enum Source {
    Subject,
    Authorization,
    Peer,
    Function(Arc<Resolver>),
    Shared,
}

/// How the service identifies the caller of a request.
///
/// Two callers never share a record, even if both send the same key. [`or`](Self::or) adds another
/// way to find the caller, for requests whose caller is still unknown. If the caller cannot be
/// identified, the request gets a 500, and the log says what to add.
///
/// A request also gets a 500 if it has a [`Subject`], but would be identified by its token, its
/// address or as the [`shared`](Self::shared) caller, because these can stand for several subjects.
#[derive(Clone)]
pub struct Caller {
    sources: Vec<Source>,
    credential_headers: Vec<String>,
}

impl Caller {
    /// The [`Subject`] that your authentication middleware has put into the extensions of the
    /// request.
    #[must_use]
    pub fn subject() -> Self {
        Source::Subject.into()
    }

    /// The credentials of `Authorization: Bearer` or `Basic`, for API keys that rarely change. The
    /// store gets only a digest of them, and the library does not verify them.
    ///
    /// A client with new credentials counts as a new caller, so its retry runs the handler again.
    /// For tokens that clients refresh, use [`subject`](Self::subject).
    ///
    /// Other schemes, such as `Digest`, identify nobody, because their header is different in each
    /// attempt. Nor do credentials that a client has built from missing values, such as
    /// `Bearer null` or `Bearer None`. A request with two `Authorization` headers gets a 400.
    #[must_use]
    pub fn authorization() -> Self {
        Source::Authorization.into()
    }

    /// The client's address without its port, for clients that connect directly and have no
    /// credentials.
    ///
    /// The address comes from Axum's `ConnectInfo`, which
    /// [`serve_router`](crate::IdempotencyRuntime::serve_router) provides. Several users can share
    /// one address, so this method finds no caller for a request that has one of these headers:
    ///
    /// - Credentials: `Authorization`, `Cookie`, `X-Api-Key`, `X-Auth-Token` and the
    ///   [`credential_headers`](Self::credential_headers).
    /// - Forwarding headers, such as `Forwarded`, `X-Forwarded-For`, `X-Real-IP` and `Via`.
    ///
    /// **Do not use this behind a proxy.** If the proxy adds no such header, all its clients count
    /// as one caller. Use [`subject`](Self::subject), or see the guide on
    /// [guests](crate::guide::callers#guests). A client that retries from another network counts
    /// as a new caller, so its request runs again.
    #[must_use]
    pub fn peer() -> Self {
        Source::Peer.into()
    }

    /// A custom function. It returns the caller, `None`, or a response that rejects the request.
    ///
    /// If the function returns a response, the client gets this response unchanged. Nothing is
    /// stored, and the handler does not run.
    ///
    /// Use only what your authentication has verified. If the function believed a header that any
    /// client can set, a client could get the responses of another caller.
    ///
    /// ```
    /// use axum::{http::StatusCode, response::IntoResponse};
    /// use idempotent_runtime::{Caller, Subject};
    ///
    /// /// Your authentication middleware inserts this value.
    /// #[derive(Clone)]
    /// struct Account {
    ///     id: String,
    /// }
    ///
    /// let caller = Caller::from_fn(|parts| match parts.extensions.get::<Account>() {
    ///     Some(account) => Ok(Some(Subject::new(&account.id))),
    ///     None => Err(StatusCode::UNAUTHORIZED.into_response()),
    /// });
    /// # drop(caller);
    /// ```
    pub fn from_fn<F>(resolve: F) -> Self
    where
        F: Fn(&Parts) -> Result<Option<Subject>, Response> + Send + Sync + 'static,
    {
        Source::Function(Arc::new(resolve)).into()
    }

    /// All requests count as one caller. Use this only if the service has a single tenant, because
    /// anybody who sends a key gets the response that was recorded for this key.
    #[must_use]
    pub fn shared() -> Self {
        Source::Shared.into()
    }

    /// Uses `other` for requests whose caller `self` does not find. A request with a
    /// [`Subject` that identifies nobody](Subject::new) gets a 500 instead.
    ///
    /// If either is [`shared`](Self::shared), [`build`](crate::RuntimeBuilder::build) returns an
    /// error, because different callers would get each other's responses. See the guide on
    /// [guests](crate::guide::callers#guests).
    #[must_use]
    pub fn or(mut self, other: Self) -> Self {
        self.sources.extend(other.sources);
        self.credential_headers.extend(other.credential_headers);
        self
    }

    /// Names further headers that contain credentials. If a request has such a header,
    /// [`peer`](Self::peer) finds no caller, because several users can share one address. If a name
    /// is not a valid header name, [`build`](crate::RuntimeBuilder::build) returns an error.
    #[must_use]
    pub fn credential_headers<I>(mut self, names: I) -> Self
    where
        I: IntoIterator<Item: Into<String>>,
    {
        self.credential_headers
            .extend(names.into_iter().map(Into::into));
        self
    }

    pub(crate) fn is_shared(&self) -> bool {
        let mut sources = self.sources.iter();
        sources.any(|source| matches!(source, Source::Shared))
    }

    /// Returns an error message for each mistake that could make two callers look like one.
    pub(crate) fn problems(&self) -> impl Iterator<Item = String> {
        let names = self.credential_headers.iter();
        let invalid = names.filter(|name| HeaderName::from_bytes(name.as_bytes()).is_err());
        let combined_shared = (self.is_shared() && self.sources.len() > 1).then(|| {
            "`Caller::shared()` is combined with `or`, so different callers would get each other's \
             responses: remove it, and use the option `shared_scope` on the routes for guests"
                .to_owned()
        });
        invalid
            .map(|name| format!("`credential_headers` has {name:?}, which is not a header name"))
            .chain(combined_shared)
    }

    /// Adds the caller of a request to `scope`, which becomes part of the storage key. If the
    /// attribute has the option `key`, such as `key = event.id` for a webhook, [`peer`](Self::peer)
    /// and [`shared`](Self::shared) are skipped: one sender has many addresses, and two senders may
    /// use the same id for different events. If nothing else finds the caller, the request gets
    /// a 500.
    pub(crate) fn identify(
        &self,
        parts: &Parts,
        scope: &mut Scope,
        key_source: KeySource,
    ) -> Result<Identity, Response> {
        // `IdempotencyRuntime::in_memory` cannot reject an invalid caller.
        if let Some(problem) = self.problems().next() {
            return Ok(Identity::Unknown(problem));
        }
        let is_weak = |source: &Source| matches!(source, Source::Peer | Source::Shared);
        for source in self
            .sources
            .iter()
            .filter(|source| key_source == KeySource::Header || !is_weak(source))
        {
            if matches!(source, Source::Authorization) && is_repeated(parts, &header::AUTHORIZATION)
            {
                return Ok(Identity::Ambiguous(header::AUTHORIZATION));
            }
            let Some(found) = self.find(source, parts)? else {
                continue;
            };
            match found {
                Found::Subject(subject) => match subject.untyped_name() {
                    Some(name) => scope.caller(Part::Subject, name.as_bytes()),
                    None => return Ok(Identity::Unknown(SUBJECT_WITHOUT_VALUE.to_owned())),
                },
                Found::Other(..) if let Some(subject) = parts.extensions.get::<Subject>() => {
                    let reason = subject
                        .untyped_name()
                        .map_or(SUBJECT_WITHOUT_VALUE, |_| SUBJECT_IGNORED);
                    return Ok(Identity::Unknown(reason.to_owned()));
                }
                Found::Other(part, name) => scope.caller(part, &name),
            }
            return Ok(Identity::Known);
        }
        let reasons = self
            .sources
            .iter()
            .map(|source| self.explain(source, parts));
        let reasons = reasons.collect::<Vec<_>>().join("; ");
        Ok(Identity::Unknown(format!(
            "{reasons}; or add `subject = ..` to the attribute of the handler, or `shared_scope` if \
             its route is for guests without a login"
        )))
    }

    /// Returns the caller, if this `source`, such as `Caller::peer()`, finds one.
    fn find<'a>(&self, source: &Source, parts: &'a Parts) -> Result<Option<Found<'a>>, Response> {
        Ok(match source {
            Source::Subject => {
                let subject = parts.extensions.get();
                subject.map(|subject| Found::Subject(Cow::Borrowed(subject)))
            }
            Source::Function(resolve) => {
                resolve(parts)?.map(|subject| Found::Subject(Cow::Owned(subject)))
            }
            Source::Authorization => credentials(&parts.headers),
            Source::Peer if self.shared_address_header(parts).is_some() => None,
            Source::Peer => {
                peer(parts).map(|address| Found::Other(Part::Peer, address.into_bytes().into()))
            }
            Source::Shared => Some(Found::Other(Part::Shared, Cow::default())),
        })
    }

    /// The name of a credential or forwarding header. It shows that the address may stand for
    /// several users.
    fn shared_address_header<'a>(&self, parts: &'a Parts) -> Option<&'a str> {
        parts.headers.keys().map(HeaderName::as_str).find(|name| {
            let mut configured = self.credential_headers.iter();
            is_forwarding_header(name)
                || CREDENTIAL_HEADERS.contains(name)
                || configured.any(|header| header.eq_ignore_ascii_case(name))
        })
    }

    /// Says why `source` has found no caller, and what to do.
    fn explain(&self, source: &Source, parts: &Parts) -> String {
        match (source, self.shared_address_header(parts)) {
            (Source::Subject, _) => "`Caller::subject()` found no `Subject`: insert a `Subject` \
                into the extensions of the request, in a layer that is added to the router after \
                its routes"
                .to_owned(),
            (Source::Authorization, _) => "`Caller::authorization()` found no `Bearer` or `Basic` \
                credentials, or only a missing value such as `null` or `None`"
                .to_owned(),
            (Source::Peer, None) => "`Caller::peer()` found no address (serve the router on a TCP \
                listener, with `serve_router` or \
                `into_make_service_with_connect_info::<SocketAddr>()`), or the handler has the \
                option `key` (use `Caller::subject()`)"
                .to_owned(),
            (Source::Peer, Some(header)) => format!(
                "`Caller::peer()` does not use the address of a request with the header \
                 `{header}`, because several users can share one address: use `Caller::subject()` \
                 for such requests, or the option `shared_scope` on a route for guests"
            ),
            (Source::Function(_), _) => {
                "the function of `Caller::from_fn` returned no subject".to_owned()
            }
            (Source::Shared, _) => "`Caller::shared()` cannot be used if the handler has the \
                option `key`, because two senders may use the same id for different events: use \
                `Caller::subject()`"
                .to_owned(),
        }
    }
}

/// Whether the caller of a request is known.
pub(crate) enum Identity {
    Known,
    /// The caller is unknown, for this reason.
    Unknown(String),
    /// The request has this header more than once.
    Ambiguous(HeaderName),
}

/// True if the request has this header more than once. A retry with one of the values would have
/// another storage key.
pub(crate) fn is_repeated(parts: &Parts, name: &HeaderName) -> bool {
    parts.headers.get_all(name).iter().nth(1).is_some()
}

impl From<Source> for Caller {
    fn from(source: Source) -> Self {
        Self {
            sources: vec![source],
            credential_headers: Vec::new(),
        }
    }
}

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Caller").finish_non_exhaustive()
    }
}

/// The credentials of `Authorization: Bearer` or `Basic`.
fn credentials(headers: &HeaderMap) -> Option<Found<'_>> {
    let mut words = headers
        .get(header::AUTHORIZATION)?
        .as_bytes()
        .trim_ascii()
        .splitn(2, |&byte| byte == b' ');
    let scheme = words.next()?;
    let credentials = words.next()?.trim_ascii();
    // The scheme is case-insensitive (RFC 9110, section 11.1).
    let part = match scheme {
        _ if scheme.eq_ignore_ascii_case(b"bearer") => Part::Bearer,
        _ if scheme.eq_ignore_ascii_case(b"basic") => Part::Basic,
        _ => return None,
    };
    let decoded = match part {
        Part::Basic => BASE64_STANDARD.decode(credentials).ok(),
        _ => None,
    };
    // A client without credentials sends `Bearer undefined`, or `None:None` with `Basic`.
    let is_missing = is_missing(credentials) || decoded.as_deref().is_some_and(is_missing);
    (!is_missing).then(|| Found::Other(part, credentials.into()))
}

fn is_missing(credentials: &[u8]) -> bool {
    str::from_utf8(credentials).is_ok_and(|text| !has_value(text))
}

/// Each vendor has its own header, such as `CF-Connecting-IP` or `X-Envoy-External-Address`, so
/// this matches patterns. `name` is in lower case.
fn is_forwarding_header(name: &str) -> bool {
    const SUFFIXES: [&str; 4] = ["-ip", "-clientip", "-external-address", "-viewer-address"];
    matches!(name, "via" | "cdn-loop")
        || name.contains("forwarded")
        || SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}

/// The client's address without its port.
fn peer(parts: &Parts) -> Option<String> {
    let connected = parts
        .extensions
        .get::<ConnectInfo<SocketAddr>>()
        .map(|info| info.0);
    let mocked = parts
        .extensions
        .get::<MockConnectInfo<SocketAddr>>()
        .map(|info| info.0);
    Some(format!(
        "anon:{}",
        connected.or(mocked)?.ip().to_canonical()
    ))
}
