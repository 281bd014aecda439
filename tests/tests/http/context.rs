//! What a handler learns from its context.

use std::convert::Infallible;

use axum::{
    Extension, Json, Router, body::Body, extract::Request, http::Extensions,
    routing::post as on_post,
};
use futures_util::future::join_all;
use idempotent_runtime::{IdempotencyContext, IdempotencyKey, IdempotencyRuntime, idempotent};
use idempotent_tests::http::{InMemory, keyed, post, send};
use serde_json::{Value, json};

#[idempotent]
async fn contextual(context: IdempotencyContext, body: String) -> Json<Value> {
    Json(json!({
        "key": context.key().map(IdempotencyKey::as_str),
        "guarded": context.is_guarded(),
        "body": body,
    }))
}

#[idempotent]
async fn contextual_last(context: IdempotencyContext) -> Json<Value> {
    Json(json!({ "key": context.key().map(IdempotencyKey::as_str) }))
}

#[tokio::test]
async fn the_context_has_the_key_and_shows_whether_the_store_guards_the_run() {
    let in_memory = InMemory::shared();
    let app = in_memory.on(Router::new()
        .route("/a", on_post(contextual))
        .route("/b", on_post(contextual_last)));
    let first = send(&app, keyed("/a", "\"k\"", "x")).await;
    let json: Value = serde_json::from_slice(&first.body).unwrap();
    assert_eq!(
        (&json["key"], &json["guarded"], &json["body"]),
        (&json!("k"), &json!(true), &json!("x"))
    );
    let last: Value = serde_json::from_slice(&send(&app, keyed("/b", "k", "")).await.body).unwrap();
    assert_eq!(last["key"], "k");
    let plain: Value = serde_json::from_slice(
        &send(&app, post("/a").body(Body::empty()).unwrap())
            .await
            .body,
    )
    .unwrap();
    assert_eq!(
        (&plain["key"], &plain["guarded"]),
        (&Value::Null, &json!(false))
    );
}

/// Passes its request to another handler, together with the extensions.
#[idempotent]
async fn order(context: IdempotencyContext, request: Request) -> String {
    let inner = Router::new().route("/orders", on_post(pay_inner));
    let runtime = request.extensions().get::<IdempotencyRuntime>().cloned();
    let inner = inner.layer(Extension(runtime.unwrap()));
    let (mut parts, body) = request.into_parts();
    parts
        .headers
        .insert("idempotency-key", "inner".parse().unwrap());
    let paid = send(&inner, Request::from_parts(parts, body)).await;
    format!(
        "{:?} {}",
        context.key().map(IdempotencyKey::as_str),
        paid.text()
    )
}

#[tokio::test]
async fn a_request_that_is_passed_on_has_a_context_of_its_own() {
    let app = InMemory::shared().on(Router::new().route("/orders", on_post(order)));
    let reply = send(&app, keyed("/orders", "outer", "x")).await;
    assert_eq!(reply.text(), r#"Some("outer") Some("inner")"#);
    let app = InMemory::shared().on(Router::new().route("/orders", on_post(order)));
    let reply = send(&app, post("/orders").body(Body::empty()).unwrap()).await;
    assert_eq!(reply.text(), r#"None Some("inner")"#);
}

#[idempotent]
async fn pay_inner(context: IdempotencyContext) -> String {
    format!("{:?}", context.key().map(IdempotencyKey::as_str))
}

#[tokio::test]
async fn requests_with_copies_of_the_same_extensions_have_their_own_contexts() {
    #[idempotent]
    async fn slow(context: IdempotencyContext, _body: String) -> String {
        tokio::task::yield_now().await;
        format!("{:?}", context.key().map(IdempotencyKey::as_str))
    }
    async fn batch(_context: IdempotencyContext, extensions: Extensions) -> Json<Vec<String>> {
        let router = Router::new().route("/", on_post(slow));
        let replies = [Some("a"), None, Some("b"), Some("c")].map(async |key| {
            // The body arrives late, so that all requests are extracted before a handler begins.
            let late = futures_util::stream::once(async {
                tokio::task::yield_now().await;
                Ok::<_, Infallible>("tea")
            });
            let mut request = keyed("/", key.unwrap_or_default(), Body::from_stream(late));
            if key.is_none() {
                request.headers_mut().remove("idempotency-key");
            }
            *request.extensions_mut() = extensions.clone();
            send(&router, request).await.text()
        });
        Json(join_all(replies).await)
    }
    let app = InMemory::shared().on(Router::new().route("/batch", on_post(batch)));
    let reply = send(&app, post("/batch").body(Body::empty()).unwrap()).await;
    let keys: Vec<String> = serde_json::from_slice(&reply.body).unwrap();
    assert_eq!(
        keys,
        [r#"Some("a")"#, "None", r#"Some("b")"#, r#"Some("c")"#]
    );
}
