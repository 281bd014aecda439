//! `assert_idempotent` accepts guarded routes, and explains each mistake.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::{panic::AssertUnwindSafe, time::Duration};

use axum::{
    Extension, Json, Router,
    body::Body,
    extract::{Request, State},
    http::{HeaderName, Method, StatusCode},
    middleware::map_response,
    response::{IntoResponse as _, Redirect, Response},
    routing::{MethodRouter, any, post},
};
use futures_util::FutureExt as _;
use idempotent_runtime::{
    Caller, IdempotencyLayer, IdempotencyRuntime, Settings, Tx, Verdict, idempotent,
    protocol::Protocol,
    testing::{LeasedStore, assert_idempotent},
};
use idempotent_tests::http::{InMemory, Runs, keyed};
use serde_json::Value;

fn request() -> Request {
    keyed("/", "k", r#"{"at":1,"items":["tea"]}"#)
}

fn without_runtime(route: MethodRouter) -> Router {
    Router::new()
        .route("/", route)
        .layer(Extension(Runs::default()))
}

fn app(route: MethodRouter) -> Router {
    InMemory::shared().on(without_runtime(route))
}

async fn assert_explains(app: Router, request: Request, explanation: &str) {
    let checked = AssertUnwindSafe(assert_idempotent(app, request)).catch_unwind();
    let message = checked.await.unwrap_err().downcast::<String>().unwrap();
    assert!(message.contains(explanation), "{message}");
}

#[idempotent]
async fn create(Extension(runs): Extension<Runs>, _: Json<Value>) -> String {
    tokio::task::yield_now().await;
    runs.add().to_string()
}

#[tokio::test]
async fn a_guarded_handler_passes_and_its_first_response_is_returned() {
    let first = assert_idempotent(app(post(create)), request()).await;
    assert!(!first.headers().contains_key("x-idempotent-replay"));
    assert_eq!(
        axum::body::to_bytes(first.into_body(), 9).await.unwrap(),
        "1"
    );
}

#[tokio::test(start_paused = true)]
async fn slow_handlers_options_and_the_layer_pass() {
    #[idempotent]
    async fn slow() {
        tokio::time::sleep(Duration::from_secs(8)).await;
    }
    #[idempotent(ignore("/at"))]
    async fn ignores_a_field() {}
    #[idempotent(key = event["at"].to_string(), subject = "sender")]
    async fn webhook(Json(event): Json<Value>) {}
    #[idempotent]
    async fn declined() -> Response {
        (Verdict::Store, StatusCode::PAYMENT_REQUIRED).into_response()
    }
    for route in [
        post(slow),
        post(ignores_a_field),
        post(webhook),
        post(declined),
    ] {
        assert_idempotent(app(route), request()).await;
    }
    let layer = IdempotencyLayer::new(InMemory::shared().runtime);
    assert_idempotent(
        without_runtime(post(async || ())).route_layer(layer),
        request(),
    )
    .await;
}

#[tokio::test]
async fn other_protocols_and_headers_pass() {
    for protocol in [Protocol::acp(), Protocol::ucp()] {
        let runtime = IdempotencyRuntime::builder(Caller::shared())
            .store(LeasedStore::new())
            .protocol(protocol);
        let app = without_runtime(post(create)).layer(Extension(runtime.build().unwrap()));
        assert_idempotent(app.clone(), request()).await;
        assert_idempotent(app, keyed("/", "empty", "{}")).await;
    }
    let settings = Settings::default().header(HeaderName::from_static("request-key"));
    let app = InMemory::with(Caller::shared(), settings).on(without_runtime(post(create)));
    assert_explains(app.clone(), request(), "add the header `request-key`").await;
    let mut request = request();
    request.headers_mut().insert("request-key", 1.into());
    assert_idempotent(app, request).await;
}

#[tokio::test]
async fn a_forgotten_attribute_is_explained() {
    async fn unique(Extension(runs): Extension<Runs>) -> StatusCode {
        match runs.add() {
            1 => StatusCode::CREATED,
            _ => StatusCode::CONFLICT,
        }
    }
    for route in [post(async || ()), post(unique)] {
        assert_explains(app(route), request(), "add `#[idempotent]`").await;
    }
}

#[tokio::test]
async fn a_missing_runtime_is_explained() {
    #[idempotent(transaction)]
    async fn transactional(_tx: Tx<sqlx::Sqlite>, _: String) {}
    for route in [post(create), post(transactional)] {
        assert_explains(without_runtime(route), request(), "has no runtime").await;
    }
}

#[tokio::test]
async fn an_unidentified_caller_is_explained() {
    let runtime = InMemory::with(Caller::subject(), Settings::default());
    let app = runtime.on(without_runtime(post(create)));
    assert_explains(app, request(), "the caller is unidentified").await;
}

#[tokio::test]
async fn mistakes_in_the_request_are_explained() {
    let app = app(any(create));
    assert_idempotent(app.clone(), request()).await;
    let mut get = request();
    *get.method_mut() = Method::GET;
    for (request, explanation) in [
        (request(), "has seen this key before"),
        (get, "method is not guarded"),
        (keyed("/other", "new", "{}"), "check its path"),
        (keyed("/", "new", "no JSON"), "does not succeed"),
    ] {
        assert_explains(app.clone(), request, explanation).await;
    }
}

#[tokio::test]
async fn mistakes_in_the_route_are_explained() {
    #[idempotent]
    async fn redirects() -> Response {
        Redirect::to("/done").into_response()
    }
    #[idempotent(subject = runs.add())]
    async fn changing_caller(Extension(runs): Extension<Runs>) {}
    #[idempotent(subject = body.len())]
    async fn caller_in_body(body: String) {}
    #[idempotent(ignore("/at", "/items"))]
    async fn ignores_all() {}
    #[idempotent]
    async fn fails_at_first(Extension(runs): Extension<Runs>) -> StatusCode {
        match runs.add() {
            1 => StatusCode::BAD_GATEWAY,
            _ => StatusCode::CREATED,
        }
    }
    async fn rewrite(Extension(runs): Extension<Runs>, response: Response) -> Response {
        response.map(|_| runs.add().to_string().into())
    }
    for (route, explanation) in [
        (post(redirects), "a redirect is not recorded"),
        (post(changing_caller), "runs again for a retry"),
        (post(caller_in_body), "different payload is not rejected"),
        (post(ignores_all), "different payload is replayed"),
        (post(fails_at_first), "do not share one response"),
        (
            post(create).layer(map_response(rewrite)),
            "a middleware changes",
        ),
    ] {
        assert_explains(app(route), request(), explanation).await;
    }
}

type Orders = Runs;

fn routes(orders: Orders) -> Router {
    #[idempotent]
    async fn create_order(State(orders): State<Orders>, item: String) -> (StatusCode, String) {
        (
            StatusCode::CREATED,
            format!("order {}: {item}", orders.add()),
        )
    }
    let routes = Router::new().route("/orders", post(create_order));
    let authentication = Extension(idempotent_runtime::Subject::new(7));
    routes.layer(authentication).with_state(orders)
}

/// The guide's page on testing shows this test.
#[tokio::test]
async fn duplicates_create_one_order() {
    let orders = Orders::default();
    // Use the same `Caller` as in production, and your real router with its authentication.
    let runtime = IdempotencyRuntime::in_memory(Caller::subject());
    let app = routes(orders.clone()).layer(Extension(runtime));
    let request = Request::post("/orders")
        .header("Authorization", "Bearer demo")
        .header("Idempotency-Key", "order-1")
        .body(Body::from("tea"))
        .unwrap();

    let response = assert_idempotent(app, request).await;

    assert_eq!(response.status(), 201);
    assert_eq!(orders.count(), 1);
}
