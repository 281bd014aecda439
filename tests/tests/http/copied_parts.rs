//! A request keeps its context if its `Parts` are copied, and shares it with no other request.

use std::convert::Infallible;

use axum::{
    Router,
    extract::{FromRequest, FromRequestParts, Request, State},
    http::request::Parts,
    middleware::map_request,
    routing::post,
};
use futures_util::future::join_all;
use idempotent_runtime::{IdempotencyContext, IdempotencyLayer, idempotent};
use idempotent_tests::http::{InMemory, keyed, post as post_request, send};
use tokio::task::yield_now;

struct ContinuesWithCopy;

impl<S: Sync> FromRequestParts<S> for ContinuesWithCopy {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        *parts = parts.clone();
        Ok(Self)
    }
}

struct ReadsFromCopy(IdempotencyContext);

impl<S: Sync> FromRequest<S> for ReadsFromCopy {
    type Rejection = Infallible;

    async fn from_request(request: Request, state: &S) -> Result<Self, Infallible> {
        let (parts, _) = request.into_parts();
        let context = IdempotencyContext::from_request_parts(&mut parts.clone(), state).await;
        context.map(Self)
    }
}

#[tokio::test]
async fn the_context_knows_the_key_before_and_after_a_copy() {
    #[idempotent]
    async fn create(
        before: IdempotencyContext,
        _: ContinuesWithCopy,
        ReadsFromCopy(after): ReadsFromCopy,
    ) -> String {
        format!("{} {}", before.key().unwrap(), after.key().unwrap())
    }
    async fn copy(_: IdempotencyContext, request: Request) -> Request {
        let (parts, body) = request.into_parts();
        let copy = Request::from_parts(parts.clone(), body);
        drop(parts);
        copy
    }
    let plain = Router::new().route("/", post(create));
    for routes in [plain.clone(), plain.layer(map_request(copy))] {
        let app = InMemory::shared().on(routes);
        assert_eq!(send(&app, keyed("/", "k", "")).await.text(), "k k");
    }
}

/// Lets the other requests of a batch go on.
struct Yields;

impl<S: Sync> FromRequestParts<S> for Yields {
    type Rejection = Infallible;

    async fn from_request_parts(_: &mut Parts, _: &S) -> Result<Self, Infallible> {
        yield_now().await;
        Ok(Self)
    }
}

/// Sends two requests to `inner`. The first gets a copy of the extensions, and the second the
/// original.
async fn batch(State(inner): State<Router>, _: IdempotencyContext, request: Request) -> String {
    let (parts, _) = request.into_parts();
    let requests = [("a", parts.extensions.clone()), ("b", parts.extensions)];
    let replies = requests.map(async |(key, extensions)| {
        let mut request = keyed("/", key, key);
        if !parts.headers.contains_key("idempotency-key") {
            request.headers_mut().clear();
        }
        *request.extensions_mut() = extensions;
        send(&inner, request).await.text()
    });
    join_all(replies).await.join(" ")
}

#[tokio::test]
async fn each_request_of_a_batch_knows_its_own_key() {
    #[idempotent]
    async fn with_header(context: IdempotencyContext, _: Yields, _: String) -> String {
        context.key().unwrap().to_string()
    }
    #[idempotent(key = id, subject = "sender")]
    async fn with_argument(context: IdempotencyContext, _: Yields, id: String) -> String {
        context.key().unwrap().to_string()
    }
    let without_key = post_request("/").body("".into()).unwrap();
    for (route, request) in [
        (post(with_header), keyed("/", "k", "")),
        (post(with_argument), without_key),
    ] {
        let inner = Router::new().route("/", route);
        let app = InMemory::shared().on(Router::new().route("/", post(batch)).with_state(inner));
        assert_eq!(send(&app, request).await.text(), "a b");
    }
}

#[tokio::test]
async fn a_batch_below_the_layer_does_not_pass_its_key_on() {
    let show_key = async |context: IdempotencyContext| format!("{:?}", context.key());
    let inner = Router::new().route("/", post(show_key));
    let route = post(batch).layer(IdempotencyLayer::default());
    let app = InMemory::shared().on(Router::new().route("/", route).with_state(inner));
    assert_eq!(send(&app, keyed("/", "k", "")).await.text(), "None None");
}
