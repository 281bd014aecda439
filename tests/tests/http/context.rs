//! What a handler learns from its context, and the keys for its calls to other services.

use axum::{
    Extension, Json, Router,
    body::Body,
    extract::Request,
    routing::{get, post as on_post},
};
use idempotent_runtime::{IdempotencyContext, IdempotencyRuntime, idempotent};
use idempotent_tests::http::{Embedded, keyed, post, send};
use serde_json::{Value, json};

#[idempotent]
async fn pay(context: IdempotencyContext, _body: String) -> String {
    let payment = context.child_key("payment");
    format!("{payment} {}", context.child_key("mail"))
}

#[idempotent(name = "pay", ignore("/sentAt"))]
async fn pay_by_name(context: IdempotencyContext, _body: String) -> String {
    context.child_key("payment")
}

/// Another service may have stored these keys, so later releases must send the same ones.
#[tokio::test]
async fn child_keys_of_a_request_with_a_key_never_change() {
    let routes = Router::new()
        .route("/payments/{id}", on_post(pay))
        .route("/named", on_post(pay_by_name));
    let app = Embedded::shared().on(routes);
    for (path, body, keys) in [
        (
            "/payments/7",
            "tea",
            "454e8882-7ba9-8fd7-9c81-dc938ca7b0b9 56f78d3e-4851-85a3-ac59-8681c27faba9",
        ),
        (
            "/named",
            r#"{"item":"tea","sentAt":1}"#,
            "e7d02b2d-a783-8a2d-9356-6caf3f2bf7d4",
        ),
    ] {
        let reply = send(&app, keyed(path, "order-1", body)).await;
        assert_eq!(reply.text(), keys, "{path}");
    }
}

/// Uses every context that a handler can have.
#[idempotent]
async fn ask(first: IdempotencyContext, last: IdempotencyContext) -> String {
    let clone = first.clone();
    let asked = tokio::spawn(async move { clone.child_key("payment") });
    let keys = [
        first.child_key("payment"),
        last.child_key("payment"),
        asked.await.unwrap(),
        first.child_key("mail"),
    ];
    keys.join(" ")
}

#[tokio::test]
async fn without_a_key_child_keys_are_random_for_each_request() {
    let app = Embedded::shared().on(Router::new().route("/", get(ask).post(ask)));
    let mut seen = Vec::new();
    for request in [post("/"), post("/"), Request::get("/")] {
        let text = send(&app, request.body(Body::empty()).unwrap())
            .await
            .text();
        let keys: Vec<_> = text.split(' ').map(str::to_owned).collect();
        assert!(keys[0] == keys[1] && keys[0] == keys[2], "{text}");
        seen.extend([keys[0].clone(), keys[3].clone()]);
    }
    assert!(seen.iter().all(|key| key.len() == 36), "{seen:?}");
    seen.sort();
    seen.dedup();
    assert_eq!(seen.len(), 6, "{seen:?}");
}

#[idempotent]
async fn contextual(context: IdempotencyContext, body: String) -> Json<Value> {
    Json(json!({
        "key": context.key().map(|key| key.as_str()),
        "child": context.child_key("psp"),
        "other": context.child_key("mail"),
        "guarded": context.guarded(),
        "body": body,
    }))
}

#[idempotent]
async fn contextual_last(context: IdempotencyContext) -> Json<Value> {
    Json(json!({ "key": context.key().map(|key| key.as_str()), "child": context.child_key("psp") }))
}

#[tokio::test]
async fn the_context_has_the_key_and_shows_whether_the_store_guards_the_run() {
    let embedded = Embedded::shared();
    let app = embedded.on(Router::new()
        .route("/a", on_post(contextual))
        .route("/b", on_post(contextual_last)));
    let first = send(&app, keyed("/a", "\"k\"", "x")).await;
    let json: Value = serde_json::from_slice(&first.body).unwrap();
    assert_eq!(
        (&json["key"], &json["guarded"], &json["body"]),
        (&json!("k"), &json!(true), &json!("x"))
    );
    let child = json["child"].as_str().unwrap();
    assert!(
        child.len() == 36 && child.as_bytes()[14] == b'8',
        "a UUID of version 8: {child}"
    );
    assert_ne!(json["child"], json["other"]);
    let last: Value = serde_json::from_slice(&send(&app, keyed("/b", "k", "")).await.body).unwrap();
    assert_eq!(last["key"], "k");
    assert_ne!(
        last["child"], json["child"],
        "another route is another request"
    );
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
    if let Some(key) = parts.headers.get_mut("idempotency-key") {
        *key = "inner".parse().unwrap();
    }
    let paid = send(&inner, Request::from_parts(parts, body)).await;
    format!("{} {}", context.child_key("pay"), paid.text())
}

#[tokio::test]
async fn a_request_that_is_passed_on_has_a_context_of_its_own() {
    let app = Embedded::shared().on(Router::new().route("/orders", on_post(order)));
    let without_key = post("/orders").body(Body::empty()).unwrap();
    for request in [keyed("/orders", "outer", "x"), without_key] {
        let text = send(&app, request).await.text();
        let (outer, inner) = text.split_once(' ').unwrap();
        assert_ne!(outer, inner);
    }
}

#[idempotent]
async fn pay_inner(context: IdempotencyContext) -> String {
    context.child_key("pay")
}
