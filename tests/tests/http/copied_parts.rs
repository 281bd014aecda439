//! A request keeps its context if an extractor or a middleware copies its `Parts`.

use std::convert::Infallible;

use axum::{
    Router,
    extract::{FromRequest, FromRequestParts, Request},
    http::request::Parts,
    middleware::map_request,
    routing::post,
};
use idempotent_runtime::{IdempotencyContext, idempotent};
use idempotent_tests::http::{InMemory, keyed, send};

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
