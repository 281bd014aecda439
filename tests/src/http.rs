//! Requests to a router without a socket, and the responses.

use std::{
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use axum::{
    Extension, Router,
    body::{Body, Bytes, to_bytes},
    extract::Request,
    http::{HeaderMap, StatusCode, header, request::Builder},
};
use idempotent_runtime::{Caller, IdempotencyRuntime, MemoryStore, Settings};
use tower::ServiceExt;

/// How often a handler has run.
#[derive(Debug, Clone, Default)]
pub struct Runs(Arc<AtomicUsize>);

impl Runs {
    /// Counts a run. Returns its number; the first is 1.
    #[must_use]
    pub fn add(&self) -> usize {
        self.0.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// How many runs there were.
    #[must_use]
    pub fn count(&self) -> usize {
        self.0.load(Ordering::SeqCst)
    }
}

/// A runtime with a store in memory.
#[derive(Debug, Clone)]
pub struct InMemory {
    /// The runtime.
    pub runtime: IdempotencyRuntime,
    /// Its store.
    pub store: MemoryStore,
}

impl InMemory {
    /// A runtime with the default settings. All requests have the same caller.
    #[must_use]
    pub fn shared() -> Self {
        Self::with(Caller::shared(), Settings::default())
    }

    /// A runtime with these settings.
    ///
    /// # Panics
    ///
    /// The settings are out of bounds.
    #[must_use]
    pub fn with(caller: Caller, settings: Settings) -> Self {
        let store = MemoryStore::new();
        let runtime = IdempotencyRuntime::builder(caller)
            .settings(settings)
            .store(store.clone())
            .build();
        Self {
            runtime: runtime.expect("the settings are within their bounds"),
            store,
        }
    }

    /// Adds the runtime to a router.
    pub fn on(&self, router: Router) -> Router {
        router.layer(Extension(self.runtime.clone()))
    }
}

/// Starts to build a POST request.
#[must_use]
pub fn post(path: &str) -> Builder {
    Request::post(path)
}

/// A POST request with JSON and an idempotency key.
///
/// # Panics
///
/// An argument is not valid in a request.
#[must_use]
pub fn keyed(path: &str, key: &str, body: impl Into<Body>) -> Request {
    post(path)
        .header("idempotency-key", key)
        .header(header::CONTENT_TYPE, "application/json")
        .body(body.into())
        .expect("a valid request")
}

/// A body in chunks of 10,000 bytes. The request has no `Content-Length`.
pub fn chunked(body: impl Into<Bytes>) -> Body {
    let body = body.into();
    let chunks: Vec<Result<Bytes, Infallible>> = (0..body.len())
        .step_by(10_000)
        .map(|at| Ok(body.slice(at..body.len().min(at + 10_000))))
        .collect();
    Body::from_stream(futures_util::stream::iter(chunks))
}

/// A complete response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply {
    /// The status.
    pub status: StatusCode,
    /// The headers.
    pub headers: HeaderMap,
    /// The whole body.
    pub body: Bytes,
}

impl Reply {
    /// Whether the response has the replay header.
    #[must_use]
    pub fn is_replay(&self) -> bool {
        self.headers
            .get("x-idempotent-replay")
            .is_some_and(|value| value == "true")
    }

    /// The body as text.
    #[must_use]
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// The `type` of a problem. Empty if the response is no problem.
    #[must_use]
    pub fn problem(&self) -> String {
        let json: serde_json::Value = serde_json::from_slice(&self.body).unwrap_or_default();
        json["type"].as_str().unwrap_or_default().to_owned()
    }

    /// The status, and whether the response is a replay.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        Outcome::new(self.status.as_u16(), self.is_replay())
    }

    /// Asserts that the response has this status and is not a replay.
    ///
    /// # Panics
    ///
    /// The status or the replay header differs.
    #[track_caller]
    pub fn assert_fresh(&self, status: u16) {
        assert_eq!(self.outcome(), Outcome::Fresh(status), "{}", self.text());
    }

    /// Asserts that the response has this status and is a replay.
    ///
    /// # Panics
    ///
    /// The status or the replay header differs.
    #[track_caller]
    pub fn assert_replayed(&self, status: u16) {
        assert_eq!(self.outcome(), Outcome::Replayed(status), "{}", self.text());
    }
}

/// The status of a response, and where the response comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Made for this request: the handler ran, or the request was rejected.
    Fresh(u16),
    /// The stored response of an earlier request.
    Replayed(u16),
}

impl Outcome {
    /// For tests that compute whether they expect a replay.
    #[must_use]
    pub fn new(status: u16, is_replay: bool) -> Self {
        if is_replay {
            Self::Replayed(status)
        } else {
            Self::Fresh(status)
        }
    }
}

/// Sends a request and returns the response.
///
/// # Panics
///
/// The body of the response fails.
pub async fn send(app: &Router, request: Request) -> Reply {
    let response = app
        .clone()
        .oneshot(request)
        .await
        .expect("a router never fails");
    let (parts, body) = response.into_parts();
    let body = to_bytes(body, usize::MAX)
        .await
        .expect("the body is complete");
    Reply {
        status: parts.status,
        headers: parts.headers,
        body,
    }
}

/// Sends a request whose client disconnects after this time.
///
/// # Panics
///
/// The response comes earlier.
pub async fn hang_up(app: &Router, request: Request, after: Duration) {
    let response = tokio::time::timeout(after, app.clone().oneshot(request)).await;
    assert!(
        response.is_err(),
        "the response came before the client disconnected"
    );
}

/// Returns when the condition is true.
///
/// # Panics
///
/// The condition is still false after a minute.
pub async fn until(is_true: impl Fn() -> bool) {
    let waiting = async {
        while !is_true() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    let waited = tokio::time::timeout(Duration::from_mins(1), waiting).await;
    waited.expect("the condition becomes true");
}
