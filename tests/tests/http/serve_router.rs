//! What `serve_router` does for the requests of its router.

use std::{future::pending, net::SocketAddr, sync::atomic::Ordering::SeqCst, time::Duration};

use axum::{
    Extension, Router,
    extract::{ConnectInfo, OriginalUri, Request, State},
    http::StatusCode,
    middleware::map_request,
    routing::post,
};
use idempotent_runtime::{
    Caller, FinishRequestLayer, IdempotencyLayer, IdempotencyRuntime, MemoryStore, Settings,
    idempotent, protocol::Protocol,
};
use idempotent_tests::{
    http::{
        InMemory,
        Outcome::{Fresh, Replayed},
        Runs, keyed, until,
    },
    log::Log,
};
use reqwest::Client;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, UnixListener, UnixStream},
};
use tower::{Layer as _, ServiceExt as _, layer::layer_fn};
use tower_http::timeout::TimeoutLayer;

use crate::served::{Account, Served, disconnect, outcome};

#[idempotent]
async fn order() {}

fn orders() -> Router {
    Router::new().route("/", post(order))
}

async fn serve(app: Router) -> Served {
    Served::start(&InMemory::shared().runtime, app).await
}

#[tokio::test]
async fn middleware_keeps_its_lock_and_sees_the_response_after_a_disconnect() {
    for has_own_layer in [false, true] {
        let account = Account::new();
        let mut app = account.app();
        if has_own_layer {
            app = app.layer(FinishRequestLayer::new());
        }
        let server = serve(app).await;
        let client = server.open("idempotency-key: first\r\n").await;
        until(|| account.checked.count() == 1).await;
        disconnect(client).await;

        let second = tokio::spawn(outcome(server.request("/", "second")));
        until(|| account.arrived.count() == 2).await;
        account.gate.close();
        assert_eq!(second.await.unwrap(), Fresh(402));
        assert_eq!(account.balance.load(SeqCst), 0);
        assert_eq!(*account.seen.lock(), [201, 402]);
        assert_eq!(server.send("/", "first").await, Replayed(201));
    }
}

#[tokio::test]
async fn a_request_without_a_key_is_still_cancelled() {
    let account = Account::new();
    let server = serve(account.app()).await;
    let client = server.open("").await;
    until(|| account.checked.count() == 1).await;
    disconnect(client).await;
    until(|| account.lock.try_lock().is_ok()).await;
    assert_eq!(account.balance.load(SeqCst), 100);
}

#[tokio::test]
async fn a_timeout_is_not_logged_and_needs_a_layer_of_its_own_to_keep_middleware() {
    let (log, _guard) = Log::begin();
    let timeout = TimeoutLayer::with_status_code(StatusCode::REQUEST_TIMEOUT, Duration::ZERO);
    for has_own_layer in [false, true] {
        let account = Account::new();
        let mut app = account.app();
        if has_own_layer {
            app = app.layer(FinishRequestLayer::new());
        }
        let server = serve(app.layer(timeout)).await;
        assert_eq!(server.send("/", "k").await, Fresh(408));
        assert_eq!(account.checked.count(), 1);
        assert_eq!(account.lock.try_lock().is_err(), has_own_layer);
    }
    assert_eq!(log.with("FinishRequestLayer"), [""; 0]);
}

#[tokio::test]
async fn with_plain_axum_the_log_names_serve_router_first() {
    let (log, _guard) = Log::begin();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, orders()).into_future());
    let request = Client::new().post(url).header("idempotency-key", "k");
    assert_eq!(outcome(request).await, Fresh(500));

    let [line] = log.with("ERROR").try_into().unwrap();
    let (before, after) = line.split_once("runtime.serve_router").unwrap();
    assert!(!before.contains("install") && after.contains("install"));
}

/// A concurrency limit counts in the service that its layer has built.
#[tokio::test]
async fn layers_are_not_built_again_for_each_request() {
    let builds = Runs::default();
    let counted = builds.clone();
    let server = serve(orders().layer(layer_fn(move |service| {
        let _ = counted.add();
        service
    })))
    .await;
    assert_eq!(server.send("/", "warm-up").await, Fresh(200));
    let builds_at_start = builds.count();
    for key in ["first", "second"] {
        assert_eq!(server.send("/", key).await, Fresh(200));
    }
    assert_eq!(builds.count(), builds_at_start);
}

#[tokio::test]
async fn each_kind_of_route_gets_the_runtime() {
    let app = Router::new()
        .route(
            "/layer",
            post(async || ()).layer(IdempotencyLayer::default()),
        )
        .nest("/nested", orders())
        .nest_service("/service", orders())
        .fallback(order);
    let server = serve(app).await;
    for path in ["/layer", "/nested", "/service", "/unknown"] {
        assert_eq!(server.send(path, "k").await, Fresh(200), "{path}");
        assert_eq!(server.send(path, "k").await, Replayed(200), "{path}");
    }
}

#[tokio::test]
async fn a_service_around_the_router_replays_what_it_has_answered_with_axum_serve() {
    async fn trim_trailing_slash(mut request: Request) -> Request {
        *request.uri_mut() = request.uri().path().trim_end_matches('/').parse().unwrap();
        request
    }

    async fn remove_original_uri(mut request: Request) -> Request {
        request.extensions_mut().remove::<OriginalUri>();
        request
    }

    let mut retries = Vec::new();
    for protocol in [Protocol::default(), Protocol::default().keys_per_path(true)] {
        let builder = IdempotencyRuntime::builder(Caller::shared()).store(MemoryStore::new());
        let runtime = builder.protocol(protocol).build().unwrap();
        let routes = Router::new().route("/shops/{shop}", post(order));
        let routes = routes.layer(Extension(runtime.clone()));
        let service = map_request(trim_trailing_slash).layer(routes);

        // `axum::serve` calls the service directly.
        let mut request = keyed("/shops/7/", "k", "");
        request.headers_mut().remove("content-type");
        assert_eq!(
            service.clone().oneshot(request).await.unwrap().status(),
            200
        );

        let app = Router::new()
            .fallback_service(service)
            .layer(map_request(remove_original_uri));
        let server = Served::start(&runtime, app).await;
        retries.push(server.send("/shops/7/", "k").await);
    }
    assert_eq!(retries, [Replayed(200), Replayed(200)]);
}

#[tokio::test]
async fn a_request_has_the_address_of_its_client() {
    let address = async |ConnectInfo(client): ConnectInfo<SocketAddr>| client.ip().to_string();
    let app = orders().route("/address", post(address));
    let runtime = InMemory::with(Caller::peer(), Settings::default()).runtime;
    let server = Served::start(&runtime, app).await;
    assert_eq!(server.send("/", "k").await, Fresh(200));
    let response = server.request("/address", "k").send().await.unwrap();
    assert_eq!(response.text().await.unwrap(), "127.0.0.1");
}

#[tokio::test]
async fn a_unix_socket_is_served() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("socket");
    let listener = UnixListener::bind(&path).unwrap();
    let server = InMemory::shared().runtime.serve_router(listener, orders());
    tokio::spawn(server.with_graceful_shutdown(pending()).into_future());
    for is_replay in [false, true] {
        let mut client = UnixStream::connect(&path).await.unwrap();
        let request = b"POST / HTTP/1.1\r\nidempotency-key: k\r\nconnection: close\r\n\r\n";
        client.write_all(request).await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert_eq!(response.contains("x-idempotent-replay"), is_replay);
    }
}

#[cfg(feature = "servers")]
#[tokio::test]
async fn middleware_keeps_its_lock_after_an_http_2_stream_is_reset() {
    let account = Account::new();
    let server = serve(account.app()).await;
    let client = Client::builder().http2_prior_knowledge().build().unwrap();
    let withdraw = |key| {
        let request = client.post(format!("http://{}/", server.address));
        tokio::spawn(outcome(request.header("idempotency-key", key)))
    };
    let first = withdraw("first");
    until(|| account.checked.count() == 1).await;
    first.abort();
    first.await.unwrap_err();

    // This request follows the reset on the same connection.
    let second = withdraw("second");
    until(|| account.arrived.count() == 2).await;
    account.gate.close();
    assert_eq!(second.await.unwrap(), Fresh(402));
    assert_eq!(*account.seen.lock(), [201, 402]);
}

#[tokio::test]
async fn a_connection_can_be_upgraded() {
    async fn upgrade(State(upgrades): State<Runs>, request: Request) -> StatusCode {
        tokio::spawn(async move {
            hyper::upgrade::on(request).await.unwrap();
            upgrades.add()
        });
        StatusCode::SWITCHING_PROTOCOLS
    }
    let upgrades = Runs::default();
    let app = Router::new().route("/", post(upgrade));
    let server = serve(app.with_state(upgrades.clone())).await;
    let _client = server.open("connection: upgrade\r\nupgrade: tea\r\n").await;
    until(|| upgrades.count() == 1).await;
}

#[tokio::test]
async fn each_server_has_its_own_runtime_and_none_is_installed() {
    for _ in 0..2 {
        let server = serve(orders()).await;
        assert_eq!(server.send("/", "k").await, Fresh(200));
    }
    let error = IdempotencyRuntime::global().unwrap_err().to_string();
    assert!(error.contains("`serve_router` does not install"), "{error}");
}

#[tokio::test]
async fn the_runtime_of_an_inner_router_wins() {
    let (outer, inner) = (InMemory::shared(), InMemory::shared());
    let inner_routes = orders().layer(Extension(inner.runtime.clone()));
    let server = Served::start(&outer.runtime, orders().nest("/inner", inner_routes)).await;
    assert_eq!(server.send("/inner", "k").await, Fresh(200));
    assert_eq!((outer.store.len(), inner.store.len()), (0, 1));
}
