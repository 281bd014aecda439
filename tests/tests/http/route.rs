//! On which route a key was used: routes do not share their keys.

use axum::{
    Extension, Router,
    extract::{Request, State},
    http::Uri,
    middleware::map_request,
    routing::{post, put},
};
use idempotent_runtime::idempotent;
use idempotent_tests::http::{
    InMemory,
    Outcome::{self, Fresh, Replayed},
    Runs, keyed, send,
};
use tower::Layer;

#[idempotent]
async fn create(State(runs): State<Runs>, body: String) -> String {
    format!("{} {body}", runs.add())
}

#[tokio::test]
async fn routes_and_methods_do_not_share_keys() {
    let runs = Runs::default();
    let router = Router::new()
        .route("/orders", post(create).put(create))
        .route("/refunds", post(create))
        .with_state(runs.clone());
    let app = InMemory::shared().on(router);
    let requests = || {
        [
            ("POST", "/orders"),
            ("POST", "/refunds"),
            ("PUT", "/orders"),
        ]
        .map(|(method, path)| {
            let mut request = keyed(path, "k", "x");
            *request.method_mut() = method.parse().unwrap();
            request
        })
    };
    for is_replay in [false, true] {
        for request in requests() {
            assert_eq!(
                send(&app, request).await.outcome(),
                Outcome::new(200, is_replay)
            );
        }
    }
    assert_eq!(runs.count(), 3);
}

#[idempotent(name = "create-order")]
async fn named(State(runs): State<Runs>) -> String {
    runs.add().to_string()
}

#[tokio::test]
async fn a_name_replaces_the_route() {
    let runs = Runs::default();
    let router = Router::new()
        .route("/old", post(named))
        .route("/new", post(named))
        .with_state(runs.clone());
    let app = InMemory::shared().on(router);
    assert!(!send(&app, keyed("/old", "k", "")).await.is_replay());
    // The path is part of the request, so this is another request with the same key.
    assert_eq!(send(&app, keyed("/new", "k", "")).await.status, 422);
    assert_eq!(runs.count(), 1);
}

#[tokio::test]
async fn nested_routers_and_fallbacks_do_not_share_keys() {
    let runs = Runs::default();
    let api = || {
        Router::new()
            .route("/orders/{id}", post(create))
            .route("/put", put(create))
            .with_state::<()>(runs.clone())
    };
    let router = Router::new()
        .nest("/v1", api())
        .nest("/v2", api())
        .nest_service("/v3", api())
        .merge(
            Router::new()
                .route("/merged", post(create))
                .with_state(runs.clone()),
        )
        .fallback_service(Router::new().fallback(create).with_state(runs.clone()));
    let app = InMemory::shared().on(router);
    let paths = [
        "/v1/orders/1",
        "/v2/orders/1",
        "/v3/orders/1",
        "/merged",
        "/lost",
        "/lost/too",
    ];
    for path in paths {
        assert_eq!(
            send(&app, keyed(path, "k", "x")).await.outcome(),
            Fresh(200),
            "{path}"
        );
    }
    for path in paths {
        assert_eq!(
            send(&app, keyed(path, "k", "x")).await.outcome(),
            Replayed(200),
            "{path}"
        );
    }
    // This is another request on the same route.
    assert_eq!(
        send(&app, keyed("/v1/orders/2", "k", "x")).await.status,
        422
    );
    assert_eq!(runs.count(), paths.len());
}

/// A retry may arrive after the next deployment of the service.
#[tokio::test]
async fn a_route_keeps_its_keys_when_it_moves_into_a_nested_router() {
    let runs = Runs::default();
    let here = |path| {
        let router = Router::new().route(path, post(create));
        router.with_state::<()>(runs.clone())
    };
    let app = InMemory::shared();
    for (n, (router, path)) in [
        (here("/v1/orders"), "/v1/orders?a=b"),
        (Router::new().nest("/v1", here("/orders")), "/v1/orders?a=b"),
        (
            Router::new().nest("/v1/orders", here("/")),
            "/v1/orders?a=b",
        ),
        (
            Router::new().nest_service("/v1", here("/orders")),
            "/v1/orders?a=b",
        ),
        (
            Router::new().nest_service("/v1/orders", here("/")),
            "/v1/orders?a=b",
        ),
        (
            Router::new().nest_service("/v1", post(create).with_state(runs.clone())),
            "/v1/orders?a=b",
        ),
        (
            Router::new().fallback(create).with_state(runs.clone()),
            "/v1/orders?a=b",
        ),
    ]
    .into_iter()
    .enumerate()
    {
        let router = router.layer(Extension(app.runtime.clone()));
        let reply = send(&router, keyed(path, "k", "x")).await;
        assert_eq!(reply.outcome(), Outcome::new(200, n > 0), "{n}");
    }
}

#[tokio::test]
async fn a_route_with_parameters_keeps_its_keys_in_a_nested_router() {
    let (in_memory, runs) = (InMemory::shared(), Runs::default());
    let here = |path| {
        Router::new()
            .route(path, post(create))
            .with_state(runs.clone())
    };
    let versions = [
        here("/shops/{shop}/orders"),
        Router::new().nest("/shops/{id}", here("/orders")),
        Router::new().nest_service("/shops", here("/{id}/orders")),
        Router::new().nest_service("/shops/{id}", here("/orders")),
        Router::new().nest_service("/shops/{id}/orders", here("/")),
        Router::new().fallback_service(here("/shops/{id}/orders")),
    ];
    for (n, version) in versions.into_iter().enumerate() {
        let reply = send(&in_memory.on(version), keyed("/shops/7/orders", "k", "")).await;
        assert_eq!(reply.outcome(), Outcome::new(200, n > 0), "{n}");
    }
}

#[tokio::test]
async fn the_path_is_compared_as_the_handler_sees_it() {
    let runs = Runs::default();
    let rewrite = map_request(async |mut request: Request| {
        let ticket = request.headers()["x-ticket"].to_str().unwrap();
        *request.uri_mut() = format!("/tickets/{ticket}/close").parse::<Uri>().unwrap();
        request
    });
    let routes = Router::new().route("/tickets/{id}/close", post(create));
    let inner = rewrite.layer(routes.with_state(runs));
    let app = InMemory::shared().on(Router::new().fallback_service(inner));
    let close = |ticket: &str| {
        let mut request = keyed("/close", "k", "");
        drop(
            request
                .headers_mut()
                .insert("x-ticket", ticket.parse().unwrap()),
        );
        request
    };
    send(&app, close("1")).await.assert_fresh(200);
    let other = send(&app, close("2")).await;
    assert_eq!(other.status, 422, "the response belongs to another ticket");
}

#[tokio::test]
async fn a_rewrite_is_not_mistaken_for_nesting() {
    for (sent, first, second) in [
        ("/a/b/c", "/b/c", "/c"),
        ("/a", "/a", "/"),
        ("/a?next=/b", "/a?next=/b", "/b"),
        ("/a", "/a?shop=1", "/a?shop=2"),
        ("/orders", "/shops/1/orders", "/shops/2/orders"),
        ("/shops/my/orders", "/shops/1/orders", "/shops/2/orders"),
        ("/any/orders", "/eu/orders", "/us/orders"),
    ] {
        let (in_memory, runs) = (InMemory::shared(), Runs::default());
        let routes = Router::new()
            .nest("/shops/{id}", Router::new().route("/orders", post(create)))
            .nest_service("/eu", post(create).with_state(runs.clone()))
            .nest_service("/us", post(create).with_state(runs.clone()))
            .fallback(create)
            .with_state(runs);
        for (routed, is_replay) in [(first, false), (first, true), (second, false)] {
            let rewrite = map_request(move |mut request: Request| async move {
                *request.uri_mut() = Uri::from_static(routed);
                request
            });
            let app = in_memory.on(Router::new().fallback_service(rewrite.layer(routes.clone())));
            let reply = send(&app, keyed(sent, "k", "")).await;
            assert_eq!(reply.is_replay(), is_replay, "{sent} as {routed}");
        }
    }
}

/// HTTP/2 and some proxies send the absolute form.
#[tokio::test]
async fn an_absolute_uri_is_the_same_request_as_its_path() {
    let runs = Runs::default();
    let app = InMemory::shared().on(Router::new().route("/", post(create)).with_state(runs));
    for (path, replay) in [
        ("/", false),
        ("http://a.example/", true),
        ("https://b.example", true),
    ] {
        assert_eq!(
            send(&app, keyed(path, "k", "")).await.outcome(),
            Outcome::new(200, replay),
            "{path}"
        );
    }
}

/// The next version of the service may rename a parameter.
#[tokio::test]
async fn a_route_keeps_its_keys_when_a_parameter_is_renamed() {
    let runs = Runs::default();
    let in_memory = InMemory::shared();
    for (n, (before, after, path)) in [
        (
            "/orders/{id}/pay",
            "/orders/{order_id}/pay",
            "/orders/7/pay",
        ),
        ("/files/{*path}", "/files/{*rest}", "/files/a/b"),
        ("/{{v}}/{id}", "/{{v}}/{order}", "/{v}/7"),
    ]
    .into_iter()
    .enumerate()
    {
        let version = |route| {
            let routes = Router::new().route(route, post(create));
            in_memory.on(routes.with_state(runs.clone()))
        };
        let first = send(&version(before), keyed(path, "k", "")).await;
        assert_eq!(first.outcome(), Fresh(200), "{before}");
        let again = send(&version(after), keyed(path, "k", "")).await;
        assert_eq!(again.outcome(), Replayed(200), "{after}");
        assert_eq!(runs.count(), n + 1);
    }
}

#[tokio::test]
async fn text_between_escaped_braces_is_no_parameter() {
    let routes = Router::new()
        .route("/{{a}}", post(create))
        .route("/{{b}}", post(create));
    let app = InMemory::shared().on(routes.with_state(Runs::default()));
    for path in ["/{a}", "/{b}"] {
        send(&app, keyed(path, "k", "")).await.assert_fresh(200);
    }
}
