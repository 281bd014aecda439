//! Mistakes that only a request shows. Each is logged once for its handler.

use std::net::SocketAddr;

use axum::{
    Extension, Router,
    body::Body,
    extract::{ConnectInfo, Request},
    http::{HeaderMap, HeaderName},
    routing::post,
};
use idempotent_runtime::{
    Caller, IdempotencyLayer, IdempotencyRuntime, Settings, Subject, idempotent,
};
use idempotent_tests::{http::send, log::Log};

const KEY: (&str, &str) = ("idempotency-key", "9b1deb4d-3b7d-4bad-9bdd-2b0d7b3dcb6d");
const TOKEN: (&str, &str) = ("authorization", "Bearer secret-token");

#[idempotent]
async fn plain() {}

#[idempotent(subject = headers.len())]
async fn with_subject(headers: HeaderMap) {}

#[idempotent(shared_scope)]
async fn for_guests() {}

#[idempotent(key = headers.get("x-delivery"), subject = "sender")]
async fn webhook(headers: HeaderMap) {}

#[idempotent(key = headers.get("x-delivery"), subject = "sender", required)]
async fn strict_webhook(headers: HeaderMap) {}

#[idempotent(key = headers.get("x-delivery"), shared_scope)]
async fn guest_form(headers: HeaderMap) {}

struct Orders;
struct Refunds;

impl Orders {
    #[idempotent]
    async fn create() {}
}

impl Refunds {
    #[idempotent]
    async fn create() {}
}

fn app(runtime: IdempotencyRuntime) -> Router {
    let layered = post(async || ()).layer(IdempotencyLayer::default());
    Router::new()
        .route("/plain", post(plain).get(plain))
        .route("/plain-again", post(plain))
        .route("/orders", post(Orders::create))
        .route("/refunds", post(Refunds::create))
        .route("/subject", post(with_subject))
        .route("/guests", post(for_guests))
        .route("/webhook", post(webhook).get(webhook))
        .route("/strict-webhook", post(strict_webhook))
        .route("/guest-form", post(guest_form))
        .route("/layer", layered)
        .layer(Extension(runtime))
}

fn app_with(caller: Caller) -> Router {
    app(IdempotencyRuntime::in_memory(caller))
}

fn request(path: &str, headers: &[(&str, &str)]) -> Request {
    let mut request = Request::post(path).extension(ConnectInfo(SocketAddr::from(([1; 4], 1))));
    for &(name, value) in headers {
        request = request.header(name, value);
    }
    request.body(Body::empty()).unwrap()
}

/// Sends a request twice to each path, and returns the warnings.
async fn warnings(app: &Router, paths: &[&str], headers: &[(&str, &str)]) -> Vec<String> {
    let (log, _guard) = Log::begin();
    for path in paths.repeat(2) {
        assert_eq!(send(app, request(path, headers)).await.status, 200);
    }
    assert_eq!(log.with("secret"), [""; 0]);
    log.with("WARN")
}

fn with_user(app: Router) -> Router {
    app.layer(Extension(Subject::new("secret-user")))
}

#[tokio::test]
async fn a_subject_that_the_caller_ignores_is_logged() {
    for (caller, headers) in [
        (Caller::authorization(), &[KEY, TOKEN][..]),
        (Caller::authorization().or(Caller::subject()), &[KEY, TOKEN]),
        (Caller::shared(), &[KEY]),
        (Caller::peer(), &[KEY]),
    ] {
        let app = with_user(app_with(caller));
        let warnings = warnings(&app, &["/plain", "/layer"], headers).await;
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        assert!(warnings[0].contains("`Caller::subject()`"), "{warnings:?}");
    }
}

#[tokio::test]
async fn a_subject_that_is_used_or_replaced_is_not_logged() {
    let from_function = Caller::from_fn(|parts| Ok(parts.extensions.get().cloned()));
    for (caller, path) in [
        (Caller::subject(), "/plain"),
        (Caller::subject().or(Caller::authorization()), "/plain"),
        (from_function, "/plain"),
        (Caller::authorization(), "/subject"),
        (Caller::authorization(), "/guests"),
    ] {
        let app = with_user(app_with(caller));
        assert_eq!(warnings(&app, &[path], &[KEY, TOKEN]).await, [""; 0]);
    }
    let without_user = app_with(Caller::authorization());
    let warnings = warnings(&without_user, &["/plain"], &[KEY, TOKEN]).await;
    assert_eq!(warnings, [""; 0]);
}

#[tokio::test]
async fn a_delivery_without_its_key_is_logged() {
    let app = app_with(Caller::subject());
    let right = warnings(&app, &["/webhook"], &[("x-delivery", "secret")]).await;
    assert_eq!(right, [""; 0]);

    let wrong = warnings(&app, &["/webhook"], &[("x-delivery-id", "secret")]).await;
    assert_eq!(wrong.len(), 1, "{wrong:?}");
    assert!(wrong[0].contains("the option `key`"), "{wrong:?}");
    assert!(wrong[0].contains("`required`"), "{wrong:?}");
}

#[tokio::test]
async fn a_rejected_value_of_key_is_logged_once_without_the_value() {
    let too_long = "secret".repeat(43);
    for (path, header, reason) in [
        ("/webhook", ("x-delivery", "secret\tid"), "printable"),
        ("/webhook", ("x-delivery", &too_long), "over 255"),
        ("/webhook", ("x-delivery", " "), "blank"),
        ("/strict-webhook", ("x-id", "secret"), "missing"),
        ("/guest-form", ("x-delivery", "secret"), "UUID"),
    ] {
        let (log, _guard) = Log::begin();
        let app = app_with(Caller::subject());
        for _ in 0..2 {
            send(&app, request(path, &[header])).await.assert_fresh(400);
        }
        let [warning] = log.with("WARN").try_into().unwrap();
        assert!(warning.contains("the option `key`"), "{warning}");
        assert!(warning.contains(reason), "{warning}");
        assert_eq!(log.with("secret"), [""; 0]);
    }
}

#[tokio::test]
async fn a_rejected_header_is_left_to_its_client() {
    let (log, _guard) = Log::begin();
    let guessable = request("/guests", &[("idempotency-key", "order-1")]);
    let app = app_with(Caller::subject());
    send(&app, guessable).await.assert_fresh(400);
    assert_eq!(log.with("WARN"), [""; 0]);
}

#[tokio::test]
async fn a_key_in_another_header_is_logged() {
    for (read, sent) in [
        ("idempotency-key", "x-idempotency-key"),
        ("idempotency-key", "idempotency_key"),
        ("idempotency-key", "idempotence-token"),
        ("x-request-key", "idempotency-key"),
    ] {
        let settings = Settings::default().header(HeaderName::from_static(read));
        let runtime = IdempotencyRuntime::builder(Caller::shared()).settings(settings);
        let app = app(runtime.build().unwrap());
        let both = warnings(&app, &["/plain"], &[(sent, "secret"), (read, "secret")]).await;
        assert_eq!(both, [""; 0]);

        let wrong = warnings(&app, &["/plain", "/layer"], &[(sent, "secret")]).await;
        assert_eq!(wrong.len(), 2, "{wrong:?}");
        let names = format!("the header `{sent}`, but the service reads `{read}`");
        assert!(wrong[0].contains(&names), "{wrong:?}");
    }
}

#[tokio::test]
async fn a_request_that_needs_no_key_is_not_logged() {
    let runtime =
        IdempotencyRuntime::builder(Caller::shared()).scope_headers(["idempotency-scope"]);
    let app = app(runtime.build().unwrap());
    let too_long = "idempotent-and-so-on-and-so-on-and-so-on-and-so-on-and-so-on-and-so-on";
    for name in [
        "accept",
        "idempotency-scope",
        "x-idempotent-replay",
        "x-idempotent-unfinished",
        too_long,
    ] {
        assert_eq!(warnings(&app, &["/plain"], &[(name, "1")]).await, [""; 0]);
    }

    let (log, _guard) = Log::begin();
    for path in ["/plain", "/webhook"] {
        let mut get = request(path, &[("x-idempotency-key", "k")]);
        *get.method_mut() = "GET".parse().unwrap();
        send(&app, get).await.assert_fresh(200);
    }
    assert_eq!(log.with("WARN"), [""; 0]);
}

#[tokio::test]
async fn each_handler_warns_once_of_each_mistake() {
    let app = with_user(app_with(Caller::shared()));
    let paths = ["/plain", "/plain-again", "/orders", "/refunds"];
    for header in [KEY, ("x-idempotency-key", "k")] {
        assert_eq!(warnings(&app, &paths, &[header]).await.len(), 3);
    }
}
