//! `assert_routes_protected` finds a write route without protection.

use std::panic::AssertUnwindSafe;

use axum::{
    Extension, Json,
    extract::{Path, Query, Request},
    http::StatusCode,
    middleware::map_request,
};
use futures_util::FutureExt as _;
use idempotent_runtime::{
    IdempotencyLayer, idempotent, non_idempotent,
    testing::{AssertRoutesProtected, assert_routes_protected},
};
use idempotent_tests::http::Runs;
use serde::Deserialize;
use utoipa_axum::{router::OpenApiRouter, routes};

#[tokio::test]
async fn each_write_route_is_protected() {
    let (app, document) = routes().split_for_parts();
    assert_routes_protected(app, &document)
        .header("Authorization", "Bearer test")
        .path_value("shop", "north")
        // This handler has `#[non_idempotent]`.
        .except("POST /search")
        .await;
}

/// A check with credentials, path values and exceptions.
fn check(routes: OpenApiRouter) -> AssertRoutesProtected {
    let (app, document) = routes.split_for_parts();
    assert_routes_protected(app, &document)
        .header("Authorization", "Bearer test")
        .path_value("shop", "north")
        .except("POST /search")
}

async fn failure(check: AssertRoutesProtected) -> String {
    let panic = AssertUnwindSafe(check.into_future()).catch_unwind().await;
    *panic.unwrap_err().downcast().unwrap()
}

#[tokio::test]
async fn a_forgotten_route_is_found_even_if_the_document_has_its_header() {
    let message = failure(check(routes().routes(routes!(forgotten)))).await;
    let found: Vec<_> = message.lines().filter(|it| it.starts_with('-')).collect();
    assert_eq!(found, ["- `PATCH /orders/{id}` got 200 OK"]);
}

/// The bare attribute would pass the check, and run the handler for each delivery.
#[tokio::test]
async fn the_advice_names_the_key_that_a_webhook_needs() {
    let message = failure(check(routes().routes(routes!(forgotten)))).await;
    assert!(message.contains("key = event.id"), "{message}");
}

#[tokio::test]
async fn no_protected_handler_and_no_exception_runs() {
    let runs = Runs::default();
    check(routes().layer(Extension(runs.clone()))).await;
    assert_eq!(runs.count(), 0);
}

#[tokio::test]
async fn a_request_that_is_rejected_before_its_handler_proves_nothing() {
    let (app, document) = routes().split_for_parts();
    let without_credentials = assert_routes_protected(app, &document);
    let message = failure(without_credentials).await;
    assert!(message.contains("`POST /orders` got 401"), "{message}");

    let message = failure(check(routes()).path_value("shop", "west")).await;
    assert!(message.contains("orders/{id}` got 400"), "{message}");
}

#[tokio::test]
async fn a_request_can_get_a_query() {
    #[idempotent]
    #[utoipa::path(post, path = "/import")]
    async fn import(_: Query<Event>, _: String) {}

    let routes = || routes().routes(routes!(import));
    let message = failure(check(routes())).await;
    assert!(message.contains("`POST /import` got 400"), "{message}");
    let with_query = check(routes()).map_request(|mut request| {
        *request.uri_mut() = format!("{}?id=1", request.uri()).parse().unwrap();
        request
    });
    with_query.await;
}

#[tokio::test]
async fn a_check_that_would_show_nothing_fails() {
    let message = failure(check(routes()).except("POST /removed")).await;
    assert!(message.contains("`except` names `POST /removed`"));
    let (app, document) = routes().split_for_parts();
    let as_text = assert_routes_protected(app, &document.to_json().unwrap());
    assert!(failure(as_text).await.contains("not as a JSON string"));
}

async fn authenticate(request: Request) -> Result<Request, StatusCode> {
    let has_token = request.headers().contains_key("authorization");
    has_token.then_some(request).ok_or(StatusCode::UNAUTHORIZED)
}

fn routes() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(below_layer))
        .route_layer(IdempotencyLayer::default())
        .routes(routes!(create, list))
        .routes(routes!(cancel))
        .routes(routes!(webhook))
        .routes(routes!(search))
        .route_layer(map_request(authenticate))
}

fn count(runs: Option<Extension<Runs>>) {
    let _ = runs.map(|runs| runs.add());
}

#[idempotent]
#[utoipa::path(post, path = "/orders")]
async fn create(runs: Option<Extension<Runs>>) {
    count(runs);
}

#[utoipa::path(get, path = "/orders")]
async fn list() {}

#[derive(Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
enum Shop {
    North,
}

#[idempotent]
#[utoipa::path(delete, path = "/shops/{shop}/orders/{id}")]
async fn cancel(Path((_shop, id)): Path<(Shop, u64)>, reason: String) -> String {
    format!("{id}: {reason}")
}

#[derive(Deserialize, utoipa::ToSchema)]
struct Event {
    id: String,
}

#[idempotent(key = event.id, subject = "sender")]
#[utoipa::path(post, path = "/webhook")]
async fn webhook(Json(event): Json<Event>) {}

#[utoipa::path(put, path = "/notes")]
async fn below_layer(runs: Option<Extension<Runs>>) {
    count(runs);
}

#[non_idempotent("it only reads")]
#[utoipa::path(post, path = "/search")]
async fn search(runs: Option<Extension<Runs>>) {
    count(runs);
}

#[utoipa::path(patch, path = "/orders/{id}", params(("Idempotency-Key" = String, Header)))]
async fn forgotten() {}
