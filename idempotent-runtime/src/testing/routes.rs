//! Finds the routes of an OpenAPI document that can write, and that nothing protects.

use std::{
    collections::{BTreeSet, HashMap},
    fmt,
};

use axum::{Router, body::Body, extract::Request};
use futures_util::future::BoxFuture;
use serde::Serialize;
use serde_json::Value;
use tower_service::Service as _;

use crate::http::RouteObserver;

const WRITE_METHODS: [&str; 4] = ["POST", "PUT", "PATCH", "DELETE"];

/// Checks that each POST, PUT, PATCH and DELETE route in an OpenAPI `document` has `#[idempotent]`,
/// or is below an [`IdempotencyLayer`](crate::IdempotencyLayer). Await the result to run the check.
///
/// The check sends each of these routes one request without a body. A protected handler does not
/// run, but **an unprotected one does**, so use a test database. The request must pass your
/// authentication and all extractors but the last, so give it [credentials](AssertRoutesProtected::header).
/// If a handler takes a `Tx`, the router also needs its runtime.
///
/// **A route that is missing from the document is not checked,** and a webhook often is. So build the
/// router and the document together, with `routes!` of `utoipa-axum` or `api_route` of aide.
///
/// The check does not show that the caller is known or that the response is stored:
/// [`assert_idempotent`](super::assert_idempotent) checks that for one route. It also passes for a
/// webhook whose attribute lacks the [`key` option](crate::guide::webhooks), although each
/// delivery then runs the handler.
///
/// ```
/// use axum::{Router, routing::post};
/// use idempotent_runtime::{idempotent, testing::assert_routes_protected};
///
/// #[idempotent]
/// async fn create_order(item: String) {}
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// let app = Router::new().route("/shops/{shop}/orders", post(create_order));
/// let document = serde_json::json!({ "paths": { "/shops/{shop}/orders": { "post": {} } } });
/// assert_routes_protected(app, &document)
///     .header("Authorization", "Bearer test")
///     .path_value("shop", "north")
///     .await;
/// # }
/// ```
///
/// # Panics
///
/// If a request reaches no protected handler. The message names each such route, and the status of
/// its response. The check also panics if the document has no route to check, or lacks a route that
/// you pass to [`except`](AssertRoutesProtected::except).
pub fn assert_routes_protected(app: Router, document: &impl Serialize) -> AssertRoutesProtected {
    AssertRoutesProtected {
        app,
        document: serde_json::to_value(document).unwrap_or_default(),
        headers: Vec::new(),
        path_values: HashMap::new(),
        exceptions: BTreeSet::new(),
        map_request: Box::new(|request| request),
    }
}

/// The check of [`assert_routes_protected`]. It runs when you await it.
#[must_use = "the check does nothing unless you `.await` it"]
pub struct AssertRoutesProtected {
    app: Router,
    document: Value,
    headers: Vec<(String, String)>,
    path_values: HashMap<String, String>,
    exceptions: BTreeSet<String>,
    map_request: Box<dyn Fn(Request) -> Request + Send + Sync>,
}

impl AssertRoutesProtected {
    /// Adds a header to each request, such as `Authorization`.
    pub fn header(mut self, name: &str, value: &str) -> Self {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    /// The value of the parameter `{name}` in all paths, as it is written in a URL. Default: `1`.
    pub fn path_value(mut self, name: &str, value: &str) -> Self {
        self.path_values.insert(name.to_owned(), value.to_owned());
        self
    }

    /// Allows a route without protection, such as `"POST /search"` for a handler with
    /// `#[non_idempotent]`. This route gets no request.
    pub fn except(mut self, route: &str) -> Self {
        self.exceptions.insert(route.to_owned());
        self
    }

    /// Changes each request before it is sent, for example to add a query, or to give some routes
    /// other credentials.
    pub fn map_request(mut self, map: impl Fn(Request) -> Request + Send + Sync + 'static) -> Self {
        self.map_request = Box::new(map);
        self
    }

    async fn run(self) -> Result<(), String> {
        let routes = write_routes(&self.document);
        if let Some(unknown) = self.exceptions.difference(&routes).next() {
            return Err(format!(
                "`except` names `{unknown}`, but the routes that can write are {routes:?}: correct \
                 or remove this exception"
            ));
        }
        if routes.is_empty() {
            return Err(
                "the document has no POST, PUT, PATCH or DELETE route: pass the OpenAPI document \
                 of this router, as a value and not as a JSON string"
                    .to_owned(),
            );
        }
        let mut unprotected = Vec::new();
        for route in routes.difference(&self.exceptions) {
            let request = self.request(route).map_err(|error| {
                format!("`{route}` gets no request: check `header` and `path_value` ({error})")
            })?;
            let mut request = (self.map_request)(request);
            let observer = RouteObserver::stopping();
            request.extensions_mut().insert(observer.clone());
            let Ok(response) = self.app.clone().call(request).await;
            if observer.route().is_none() {
                unprotected.push(format!("- `{route}` got {}\n", response.status()));
            }
        }
        if unprotected.is_empty() {
            return Ok(());
        }
        Err(format!(
            "these requests have reached no protected handler:\n{}Add `#[idempotent]` to each \
             handler, or pass its route to `except`. A webhook gets no `Idempotency-Key`, so it \
             needs `#[idempotent(key = event.id, subject = \"webhook:sender\")]`, with an \
             extractor that verifies the signature. If a handler has the attribute, its request \
             was rejected earlier: add credentials with `header` or a valid parameter with \
             `path_value`, and add `.layer(Extension(runtime))` to the router",
            unprotected.concat()
        ))
    }

    fn request(&self, route: &str) -> Result<Request, axum::http::Error> {
        let (method, pattern) = route.split_once(' ').unwrap_or_default();
        let mut request = Request::builder().method(method).uri(self.path(pattern));
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }
        request.body(Body::empty())
    }

    /// Replaces each parameter of the pattern with its value.
    fn path(&self, pattern: &str) -> String {
        let fill = |part| match str::split_once(part, '}') {
            Some((name, rest)) => {
                let value = self.path_values.get(name.trim_start_matches('*'));
                [value.map_or("1", String::as_str), rest].concat()
            }
            None => part.to_owned(),
        };
        pattern.split('{').map(fill).collect()
    }
}

/// Returns routes such as `POST /orders/{id}`.
fn write_routes(document: &Value) -> BTreeSet<String> {
    let paths = document.get("paths").and_then(Value::as_object);
    let mut routes = BTreeSet::new();
    for (pattern, operations) in paths.into_iter().flatten() {
        for method in WRITE_METHODS {
            if operations.get(method.to_lowercase()).is_some() {
                routes.insert(format!("{method} {pattern}"));
            }
        }
    }
    routes
}

impl IntoFuture for AssertRoutesProtected {
    type Output = ();
    type IntoFuture = BoxFuture<'static, ()>;

    #[expect(clippy::panic, reason = "this is an assertion")]
    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            if let Err(reason) = self.run().await {
                panic!("the check of the routes has failed: {reason}");
            }
        })
    }
}

impl fmt::Debug for AssertRoutesProtected {
    /// Hides the headers, because they contain credentials.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AssertRoutesProtected")
            .field("exceptions", &self.exceptions)
            .finish_non_exhaustive()
    }
}
