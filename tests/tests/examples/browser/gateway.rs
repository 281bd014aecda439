//! A proxy between the browser and the example. It injects faults, and edits the page's constants.

use std::{collections::VecDeque, fs, future::pending, io, sync::Arc, time::Duration};

use axum::{
    Json, Router,
    body::Body,
    extract::State,
    http::{HeaderMap, HeaderName, Method, StatusCode, Uri, header},
    response::{Html, IntoResponse as _, Redirect, Response},
    routing::get,
};
use futures_util::stream;
use idempotent_tests::{example::workspace, webdriver::serve};
use parking_lot::Mutex;
use reqwest::Client;
use serde_json::json;
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};
use tower_http::cors::{Any, CorsLayer};

const KEY: HeaderName = HeaderName::from_static("idempotency-key");
const REPLAY: HeaderName = HeaderName::from_static("x-idempotent-replay");
const UNFINISHED: HeaderName = HeaderName::from_static("x-idempotent-unfinished");

/// What happens to one attempt.
#[derive(Debug, Clone, Copy)]
pub(super) enum Fault {
    /// The shop gets the request, and the browser gets a 504.
    Lose,
    /// The shop gets the request, and the browser gets no response.
    Hang,
    /// The shop gets the request, and the browser gets a part of the response.
    Truncate,
    /// The shop gets the request, and the browser gets the response after the test has notified
    /// [`Gateway::release`].
    Delay,
    /// The shop gets the request, and the browser gets the response with the status 202.
    Accept,
    /// The shop does not get the request, as with all of the following faults.
    Status(u16),
    /// This status, after the test has notified [`Gateway::release`].
    Hold(u16),
    /// A 409 with this value in the field `retry`.
    Problem(&'static str),
    /// This status, and the header `Retry-After` with this value.
    RetryAfter(u16, &'static str),
    /// This status, and the header `X-Idempotent-Unfinished`.
    Unfinished(u16),
    /// This status, and the header `X-Idempotent-Replay`.
    Replay(u16),
    RedirectToLogin,
    /// A 200 with HTML.
    MaintenancePage,
    /// This attempt gets a 401, and so does each later attempt with the same token.
    ExpireToken,
}

/// An attempt that the browser has sent.
#[derive(Debug, Clone)]
pub(super) struct Attempt {
    pub(super) method: Method,
    pub(super) key: String,
    pub(super) token: String,
    pub(super) time: Instant,
}

#[derive(Default)]
pub(super) struct Gateway {
    pub(super) shop_url: String,
    /// One fault for each of the next attempts.
    pub(super) faults: Mutex<VecDeque<Fault>>,
    /// The fault of each attempt after them.
    pub(super) lasting_fault: Mutex<Option<Fault>>,
    /// How many of the next requests for a token fail.
    pub(super) failing_refreshes: Mutex<u32>,
    /// Each text that is replaced in the files of the page, with its replacement.
    pub(super) edits: Mutex<Vec<(&'static str, String)>>,
    pub(super) attempts: Mutex<Vec<Attempt>>,
    pub(super) expired_token: Mutex<Option<String>>,
    pub(super) release: Notify,
    /// The path of each GET request.
    pub(super) reads: Mutex<Vec<String>>,
    /// The page does not load while a test holds this lock.
    pub(super) page_lock: tokio::sync::Mutex<()>,
}

impl Gateway {
    /// Serves a further origin, and returns its URL. Its CORS headers are those of the guide.
    pub(super) async fn listen(self: &Arc<Self>) -> String {
        self.listen_exposing(&[REPLAY, UNFINISHED, header::RETRY_AFTER])
            .await
    }

    /// Like `listen`, but a page on another origin can read only these headers of a response.
    pub(super) async fn listen_exposing(self: &Arc<Self>, exposed: &[HeaderName]) -> String {
        let cors = CorsLayer::new()
            .allow_origin(Any)
            .allow_headers([header::AUTHORIZATION, header::CONTENT_TYPE, KEY])
            .expose_headers(exposed.to_vec());
        let app = Router::new()
            .route("/no-content", get(StatusCode::NO_CONTENT))
            .fallback(handle)
            .layer(cors)
            .with_state(Arc::clone(self));
        serve(app).await
    }

    /// Replaces a text in the scripts of the page, from their next load on.
    pub(super) fn edit(&self, old: &'static str, new: &str) {
        let has_text = |script| {
            let path = workspace().join("examples/browser/page").join(script);
            fs::read_to_string(path).unwrap().contains(old)
        };
        let scripts = ["idempotent.js", "login.js", "shop.js"];
        assert!(scripts.into_iter().any(has_text), "no script has `{old}`");
        self.edits.lock().push((old, new.to_owned()));
    }

    /// Notes the attempt, and returns its fault.
    fn admit(&self, attempt: Attempt) -> Option<Fault> {
        self.attempts.lock().push(attempt.clone());
        let mut expired_token = self.expired_token.lock();
        if expired_token.as_ref() == Some(&attempt.token) {
            return Some(Fault::ExpireToken);
        }
        let planned = self.faults.lock().pop_front();
        let fault = planned.or_else(|| *self.lasting_fault.lock());
        if let Some(Fault::ExpireToken) = fault {
            *expired_token = Some(attempt.token);
        }
        fault
    }

    fn fails_refresh(&self) -> bool {
        let mut left = self.failing_refreshes.lock();
        let fails = *left > 0;
        *left = left.saturating_sub(1);
        fails
    }
}

async fn handle(
    State(gateway): State<Arc<Gateway>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: String,
) -> Response {
    if method == Method::GET {
        gateway.reads.lock().push(uri.path().to_owned());
    }
    if uri.path() == "/" {
        drop(gateway.page_lock.lock().await);
    }
    if uri.path() == "/session" && gateway.fails_refresh() {
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    }
    let fault = headers.get(KEY).and_then(|key| {
        gateway.admit(Attempt {
            method: method.clone(),
            key: key.to_str().unwrap().to_owned(),
            token: headers[header::AUTHORIZATION].to_str().unwrap().to_owned(),
            time: Instant::now(),
        })
    });
    let status = |number| StatusCode::from_u16(number).unwrap();
    let forward = async || {
        let request = Client::new().request(method, format!("{}{uri}", gateway.shop_url));
        let response = request.headers(headers).body(body).send().await.unwrap();
        let (status, mut headers) = (response.status(), response.headers().clone());
        headers.remove(header::CONTENT_LENGTH);
        let mut text = response.text().await.unwrap();
        for (old, new) in &*gateway.edits.lock() {
            text = text.replace(old, new);
        }
        (status, headers, text).into_response()
    };
    match fault {
        None => forward().await,
        Some(Fault::Lose) => {
            forward().await;
            StatusCode::GATEWAY_TIMEOUT.into_response()
        }
        Some(Fault::Hang) => {
            forward().await;
            pending().await
        }
        Some(Fault::Truncate) => forward().await.map(|_| truncated_body()),
        Some(Fault::Delay) => {
            let response = forward().await;
            gateway.release.notified().await;
            response
        }
        Some(Fault::Accept) => (StatusCode::ACCEPTED, forward().await).into_response(),
        Some(Fault::Status(number)) => status(number).into_response(),
        Some(Fault::Hold(number)) => {
            gateway.release.notified().await;
            status(number).into_response()
        }
        Some(Fault::Problem(retry)) => {
            (StatusCode::CONFLICT, Json(json!({ "retry": retry }))).into_response()
        }
        Some(Fault::RetryAfter(number, seconds)) => {
            (status(number), [(header::RETRY_AFTER, seconds)]).into_response()
        }
        Some(Fault::Unfinished(number)) => (status(number), [(UNFINISHED, "true")]).into_response(),
        Some(Fault::Replay(number)) => (status(number), [(REPLAY, "true")]).into_response(),
        Some(Fault::RedirectToLogin) => Redirect::to("/").into_response(),
        Some(Fault::MaintenancePage) => Html("We are back soon.").into_response(),
        Some(Fault::ExpireToken) => StatusCode::UNAUTHORIZED.into_response(),
    }
}

fn truncated_body() -> Body {
    Body::from_stream(stream::once(async {
        // Meanwhile, the server sends the status and the headers.
        sleep(Duration::from_millis(50)).await;
        Err::<String, _>(io::Error::other("the connection breaks"))
    }))
}
