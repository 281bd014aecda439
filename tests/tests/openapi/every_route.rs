//! The guide's recipe that finds a write route without protection.

use axum::{
    Extension, Router,
    body::{Body, to_bytes},
    extract::{Path, Request},
};
use idempotent_runtime::{
    Caller, IdempotencyLayer, IdempotencyRuntime, idempotent, non_idempotent,
};
use serde_json::Value;
use tower::ServiceExt;
use utoipa_axum::{router::OpenApiRouter, routes};

#[tokio::test]
async fn each_write_route_is_protected() {
    let (app, document) = service(routes());
    // These are the handlers with `#[non_idempotent]`.
    let exceptions = ["POST /search"];
    assert_eq!(unprotected_routes(&app, &document).await, exceptions);
}

/// Returns the routes in an OpenAPI `document` that can write, and do not check the key.
async fn unprotected_routes(app: &Router, document: &Value) -> Vec<String> {
    let mut unprotected = Vec::new();
    for (route, operations) in document["paths"].as_object().unwrap() {
        for method in ["POST", "PUT", "PATCH", "DELETE"] {
            let exists = operations.get(method.to_lowercase()).is_some();
            if exists && !rejects_malformed_key(app, method, route).await {
                unprotected.push(format!("{method} {route}"));
            }
        }
    }
    unprotected.sort();
    unprotected
}

async fn rejects_malformed_key(app: &Router, method: &str, route: &str) -> bool {
    // The request must pass your authentication and your extractors. So give it credentials, and a
    // valid value for each parameter of the path.
    let request = Request::builder()
        .method(method)
        .uri(route.replace("{id}", "1"))
        .header("Authorization", "Bearer test")
        .header("Idempotency-Key", "\"no closing quote")
        .body(Body::empty())
        .unwrap();
    let response = app.clone().oneshot(request).await.unwrap();
    let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
    String::from_utf8_lossy(&body).contains("key-malformed")
}

/// Returns your real router with a runtime for tests, and its OpenAPI document.
fn service(routes: OpenApiRouter) -> (Router, Value) {
    let (app, document) = routes.split_for_parts();
    let runtime = IdempotencyRuntime::in_memory(Caller::subject());
    let document = serde_json::to_value(document).unwrap();
    (app.layer(Extension(runtime)), document)
}

#[tokio::test]
async fn a_forgotten_route_is_found_even_if_the_document_has_its_header() {
    let (app, document) = service(routes().routes(routes!(forgotten)));
    let found = unprotected_routes(&app, &document).await;
    assert_eq!(found, ["PATCH /orders/{id}", "POST /search"]);
}

fn routes() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(below_layer))
        .route_layer(IdempotencyLayer::default())
        .routes(routes!(create, list))
        .routes(routes!(cancel))
        .routes(routes!(search))
}

#[idempotent]
#[utoipa::path(post, path = "/orders")]
async fn create() {}

#[utoipa::path(get, path = "/orders")]
async fn list() {}

#[idempotent]
#[utoipa::path(delete, path = "/orders/{id}")]
async fn cancel(Path(id): Path<u64>, reason: String) -> String {
    format!("{id}: {reason}")
}

#[utoipa::path(put, path = "/notes")]
async fn below_layer() {}

#[non_idempotent("it only reads")]
#[utoipa::path(post, path = "/search")]
async fn search() {}

#[utoipa::path(patch, path = "/orders/{id}", params(("Idempotency-Key" = String, Header)))]
async fn forgotten() {}
