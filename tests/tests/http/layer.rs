//! `IdempotencyLayer` protects routes without the attribute.

use axum::{
    Extension, Json, Router,
    body::Body,
    extract::Request,
    http::{HeaderMap, StatusCode},
    middleware::map_response,
    response::Response,
    routing::{any, get, post as on_post},
};
use idempotent_runtime::{IdempotencyContext, IdempotencyLayer, Verdict, idempotent};
use idempotent_tests::{
    http::{Embedded, Runs, keyed, post, send},
    log::Log,
};

/// A closure, with a layer inside that adds a header.
fn app(layer: IdempotencyLayer) -> Router {
    let closure = |Extension(runs): Extension<Runs>, body: String| async move {
        let status = if body == "fail" {
            StatusCode::BAD_REQUEST
        } else {
            StatusCode::CREATED
        };
        (status, format!("run {}: {body}", runs.add()))
    };
    let inner = map_response(async |mut response: Response| {
        response
            .headers_mut()
            .insert("x-commit", "7".parse().unwrap());
        response
    });
    let routes = Router::new()
        .route("/sales/{id}", on_post(closure).get(closure).layer(inner))
        .route_layer(layer);
    Embedded::shared()
        .on(routes)
        .layer(Extension(Runs::default()))
}

#[tokio::test]
async fn a_closure_runs_once() {
    let app = app(IdempotencyLayer::new());
    let first = send(&app, keyed("/sales/1", "k", "tea")).await;
    assert_eq!(
        (first.outcome(), &*first.text()),
        ((201, false), "run 1: tea")
    );
    let mut again = send(&app, keyed("/sales/1", "k", "tea")).await;
    assert_eq!(again.outcome(), (201, true));
    again.headers.remove("x-idempotent-replay");
    assert_eq!(again, first, "with what the inner layer has added");
    assert_eq!(send(&app, keyed("/sales/1", "k", "milk")).await.status, 422);
    assert_eq!(send(&app, keyed("/sales/2", "k", "tea")).await.status, 422);
    for run in [2, 3] {
        let failed = send(&app, keyed("/sales/1", "other", "fail")).await;
        assert_eq!(
            (failed.outcome(), failed.text()),
            ((400, false), format!("run {run}: fail"))
        );
    }
    let without = send(&app, post("/sales/1").body("tea".into()).unwrap()).await;
    assert_eq!(without.text(), "run 4: tea");
}

#[tokio::test]
async fn the_options_of_the_layer_are_those_of_the_attribute() {
    let app = app(IdempotencyLayer::new()
        .required()
        .name("orders")
        .ignore(&["/sentAt"])
        .verdict(|_| Verdict::Store));
    let missing = send(&app, post("/sales/1").body("tea".into()).unwrap()).await;
    assert_eq!(missing.problem(), "urn:idempotency:key-missing");
    assert_eq!(
        send(&app, keyed("/sales/1", "k", r#"{"sentAt":1}"#))
            .await
            .outcome(),
        (201, false)
    );
    assert_eq!(
        send(&app, keyed("/sales/1", "k", r#"{"sentAt":2}"#))
            .await
            .outcome(),
        (201, true)
    );
    assert_eq!(
        send(&app, keyed("/sales/1", "f", "fail")).await.outcome(),
        (400, false)
    );
    assert_eq!(
        send(&app, keyed("/sales/1", "f", "fail")).await.outcome(),
        (400, true)
    );
}

#[idempotent]
async fn plain(context: IdempotencyContext, Extension(runs): Extension<Runs>) -> String {
    format!(
        "run {} of {:?}",
        runs.add(),
        context.key().map(|key| key.as_str().to_owned()),
    )
}

#[idempotent(required, subject = headers.len())]
async fn with_options(headers: HeaderMap, Json(()): Json<()>) {}

#[tokio::test]
async fn an_attribute_below_the_layer_does_nothing_without_options() {
    let (log, _guard) = Log::begin();
    let routes = Router::new()
        .route("/plain", on_post(plain))
        .route("/options", on_post(with_options))
        .route("/read", get(async || "read"))
        .route_layer(IdempotencyLayer::new());
    let app = Embedded::shared()
        .on(routes)
        .layer(Extension(Runs::default()));
    let first = send(&app, keyed("/plain", "k", "")).await;
    assert_eq!(first.text(), r#"run 1 of Some("k")"#);
    let again = send(&app, keyed("/plain", "k", "")).await;
    assert_eq!((again.outcome(), again.text()), ((200, true), first.text()));

    let refused = send(&app, keyed("/options", "k", "null")).await;
    assert_eq!(refused.status, 500);
    let logged = log.with("below an `IdempotencyLayer`");
    assert!(logged[0].contains("required, subject"), "{logged:?}");
    assert_eq!(
        send(
            &app,
            post("/options")
                .header("content-type", "application/json")
                .body("null".into())
                .unwrap()
        )
        .await
        .status,
        500
    );

    let required = Router::new()
        .route("/", on_post(plain))
        .route_layer(IdempotencyLayer::new().required());
    let twice = Embedded::shared().on(required.route_layer(IdempotencyLayer::new()));
    assert_eq!(send(&twice, keyed("/", "k", "")).await.status, 500);
}

#[test]
fn a_connection_leaves_no_memory_behind() {
    let routes = Router::new().route("/", on_post(async || "tea"));
    let app: Router = routes.route_layer(IdempotencyLayer::new().required());
    // `axum::serve` does this for each connection.
    let left = allocation_counter::measure(|| drop(app.clone().with_state::<()>(())));
    assert_eq!(left.bytes_current, 0);
}

#[tokio::test]
async fn a_web_socket_over_http_2_needs_no_key() {
    let routes = Router::new().route("/ws", any(async || "open"));
    let app = Embedded::shared().on(routes.route_layer(IdempotencyLayer::new().required()));
    let connect = Request::builder()
        .method("CONNECT")
        .uri("/ws")
        .body(Body::empty())
        .unwrap();
    assert_eq!(send(&app, connect).await.status, 200);
}
