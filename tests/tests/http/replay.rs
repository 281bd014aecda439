//! What a replay contains: the status, the body and most headers of the first response.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use axum::{
    Json, Router,
    body::{Body, Bytes},
    extract::{Request, State},
    http::{HeaderName, HeaderValue, StatusCode, header},
    middleware::{Next, from_fn},
    response::{AppendHeaders, IntoResponse, Response},
    routing::post,
};
use idempotent_runtime::idempotent;
use idempotent_tests::http::{InMemory, Outcome, Reply, Runs, keyed, send};
use serde_json::{Value, json};
use tower_http::compression::CompressionLayer;

#[idempotent]
async fn status(State(runs): State<Runs>, code: String) -> Response {
    let _ = runs.add();
    let code = StatusCode::from_bytes(code.as_bytes()).unwrap();
    if code == StatusCode::NO_CONTENT {
        code.into_response()
    } else {
        (code, "body").into_response()
    }
}

fn app<H, T>(handler: H, runs: &Runs) -> Router
where
    H: axum::handler::Handler<T, Runs>,
    T: 'static,
{
    InMemory::shared().on(Router::new()
        .route("/", post(handler))
        .with_state(runs.clone()))
}

#[tokio::test]
async fn a_replay_has_the_status_and_body_of_the_first_response() {
    let runs = Runs::default();
    let app = app(status, &runs);
    for code in ["200", "201", "202", "204", "206"] {
        let first = send(&app, keyed("/", code, code)).await;
        let again = send(&app, keyed("/", code, code)).await;
        assert_eq!(first.status.as_str(), code);
        assert_eq!(again.status, first.status);
        assert!(again.is_replay());
        assert_eq!(first.body, again.body);
        if code == "204" {
            assert!(
                again.body.is_empty()
                    && again
                        .headers
                        .get("content-length")
                        .is_none_or(|length| length == "0")
            );
        }
    }
    assert_eq!(runs.count(), 5);
}

#[idempotent]
async fn order(State(runs): State<Runs>) -> (StatusCode, Json<Value>) {
    (StatusCode::CREATED, Json(json!({ "order": runs.add() })))
}

async fn outer(request: Request, next: Next) -> Response {
    static IDS: AtomicUsize = AtomicUsize::new(0);
    let mut response = next.run(request).await;
    let id = IDS.fetch_add(1, Ordering::Relaxed);
    response
        .headers_mut()
        .append("x-request-id", HeaderValue::from(id));
    response
        .headers_mut()
        .append(header::VARY, HeaderValue::from_static("accept"));
    response
}

#[tokio::test]
async fn outer_layers_run_again_for_a_replay() {
    let runs = Runs::default();
    let app = app(order, &runs).layer(from_fn(outer));
    let first = send(&app, keyed("/", "k", "")).await;
    let again = send(&app, keyed("/", "k", "")).await;
    let count = |reply: &Reply, name: &str| reply.headers.get_all(name).iter().count();
    for reply in [&first, &again] {
        assert_eq!(
            (
                count(reply, "content-type"),
                count(reply, "vary"),
                count(reply, "x-request-id")
            ),
            (1, 1, 1)
        );
        let length = reply
            .headers
            .get("content-length")
            .map(|length| length.to_str().unwrap().parse::<usize>().unwrap());
        assert!(length.is_none_or(|length| length == reply.body.len()));
    }
    assert_ne!(first.headers["x-request-id"], again.headers["x-request-id"]);
}

#[idempotent]
async fn decorated(State(runs): State<Runs>) -> impl IntoResponse {
    let _ = runs.add();
    (
        StatusCode::CREATED,
        AppendHeaders(
            [
                ("location", "/orders/1"),
                ("etag", "\"abc\""),
                ("link", "</a>; rel=next"),
                ("link", "</b>; rel=prev"),
                ("content-language", "de"),
                ("x-custom", "caf\u{e9}"),
                ("set-cookie", "session=secret"),
                ("www-authenticate", "Basic"),
                ("date", "Tue, 01 Jan 2030 00:00:00 GMT"),
                ("connection", "keep-alive, X-Hop"),
                ("keep-alive", "timeout=5"),
                ("x-hop", "for this connection only"),
                ("upgrade", "h2c"),
                ("proxy-authenticate", "Basic"),
                ("proxy-authorization", "Basic c2VjcmV0"),
                ("proxy-connection", "close"),
                ("te", "trailers"),
                ("trailer", "x-checksum"),
                ("transfer-encoding", "chunked"),
            ]
            .map(|(name, value)| (name, value.as_bytes())),
        ),
        "body",
    )
}

#[tokio::test]
async fn a_replay_has_all_headers_that_are_not_for_one_connection_or_client() {
    let runs = Runs::default();
    let app = app(decorated, &runs);
    let first = send(&app, keyed("/", "k", "")).await;
    let again = send(&app, keyed("/", "k", "")).await;
    assert!(again.is_replay());
    for name in [
        "location",
        "etag",
        "link",
        "content-language",
        "x-custom",
        "content-type",
    ] {
        let values = |reply: &Reply| {
            reply
                .headers
                .get_all(name)
                .iter()
                .cloned()
                .collect::<Vec<_>>()
        };
        assert!(!values(&first).is_empty());
        assert_eq!(values(&first), values(&again), "{name}");
    }
    for name in [
        "set-cookie",
        "www-authenticate",
        "date",
        "connection",
        "keep-alive",
        "x-hop",
        "upgrade",
        "proxy-authenticate",
        "proxy-authorization",
        "proxy-connection",
        "te",
        "trailer",
        "transfer-encoding",
    ] {
        assert!(
            first.headers.contains_key(name) && !again.headers.contains_key(name),
            "{name}"
        );
    }
}

#[idempotent]
async fn long_json(State(runs): State<Runs>) -> Json<Value> {
    Json(json!({ "order": runs.add(), "text": "lorem ipsum ".repeat(200) }))
}

#[tokio::test]
async fn a_replay_is_compressed_for_the_client_that_gets_it() {
    let runs = Runs::default();
    let app = app(long_json, &runs).layer(CompressionLayer::new());
    let with = |encoding: &str| {
        let mut request = keyed("/", "k", "");
        request
            .headers_mut()
            .insert("accept-encoding", encoding.parse().unwrap());
        request
    };
    let first = send(&app, with("gzip")).await;
    assert!(!first.is_replay());
    assert_eq!(first.headers["content-encoding"].as_bytes(), &b"gzip"[..]);
    let plain = send(&app, with("identity")).await;
    assert!(plain.is_replay() && !plain.headers.contains_key("content-encoding"));
    assert_eq!(
        serde_json::from_slice::<Value>(&plain.body).unwrap()["order"],
        1
    );
    let again = send(&app, with("gzip")).await;
    assert!(again.is_replay());
    assert_eq!(again.headers["content-encoding"].as_bytes(), &b"gzip"[..]);
    assert_eq!(again.body, first.body);
    assert_eq!(runs.count(), 1);
}

#[tokio::test]
async fn a_replay_needs_a_client_that_accepts_each_of_its_encodings() {
    #[idempotent]
    async fn encoded(encoding: String) -> [(&'static str, String); 1] {
        [("content-encoding", encoding)]
    }
    for (encoding, accepted, status) in [
        ("identity", &[][..], 200),
        ("gzip, br", &["gzip"], 409),
        ("gzip, br", &["gzip", "br"], 200),
        ("gzip", &["gzip;q=high"], 409),
    ] {
        let app = InMemory::shared().on(Router::new().route("/", post(encoded)));
        send(&app, keyed("/", "k", encoding))
            .await
            .assert_fresh(200);
        let mut retry = keyed("/", "k", encoding);
        for line in accepted {
            retry
                .headers_mut()
                .append("accept-encoding", line.parse().unwrap());
        }
        let reply = send(&app, retry).await;
        assert_eq!(reply.status, status, "{encoding} for {accepted:?}");
    }
}

#[idempotent]
async fn hop(State(runs): State<Runs>) -> Response {
    Response::builder()
        .header("connection", "keep-alive")
        .header("connection", "x-hop")
        .header("x-hop", "1")
        .header("x-kept", "1")
        .body(Body::from(runs.add().to_string()))
        .unwrap()
}

#[tokio::test]
async fn headers_named_in_any_connection_header_are_not_replayed() {
    let app = InMemory::shared().on(Router::new()
        .route("/", post(hop))
        .with_state(Runs::default()));
    drop(send(&app, keyed("/", "k", "")).await);
    let again = send(&app, keyed("/", "k", "")).await;
    assert!(again.is_replay() && again.headers.contains_key("x-kept"));
    assert!(!again.headers.contains_key("x-hop"), "{:?}", again.headers);
}

/// A header map can hold more values than names.
#[tokio::test]
async fn a_header_with_25_000_values_is_replayed() {
    #[idempotent]
    async fn linked(State(runs): State<Runs>) -> Response {
        let mut response = Response::new(Body::from(runs.add().to_string()));
        for _ in 0..25_000 {
            let link = HeaderValue::from_static("<a>");
            response.headers_mut().append("link", link);
        }
        response
    }
    let app = InMemory::shared().on(Router::new()
        .route("/", post(linked))
        .with_state(Runs::default()));
    drop(send(&app, keyed("/", "k", "")).await);
    let again = send(&app, keyed("/", "k", "")).await;
    assert!(again.is_replay());
    assert_eq!(again.headers.get_all("link").iter().count(), 25_000);
}

#[idempotent]
async fn gateway(State(runs): State<Runs>) -> Response {
    let _ = runs.add();
    // The handler passes on the response of another service, which was a replay.
    Response::builder()
        .header("x-idempotent-replay", "true")
        .body(Body::empty())
        .unwrap()
}

#[tokio::test]
async fn the_first_response_is_never_marked_as_a_replay() {
    let app = InMemory::shared().on(Router::new()
        .route("/", post(gateway))
        .with_state(Runs::default()));
    let first = send(&app, keyed("/", "k", "")).await;
    first.assert_fresh(200);
}

#[idempotent(retention = "1h")]
async fn brief(State(runs): State<Runs>) -> String {
    runs.add().to_string()
}

#[tokio::test(start_paused = true)]
async fn after_the_retention_the_key_is_free() {
    let in_memory = InMemory::shared();
    let runs = Runs::default();
    let app = in_memory.on(Router::new()
        .route("/", post(brief))
        .with_state(runs.clone()));
    send(&app, keyed("/", "k", "a")).await;
    tokio::time::advance(Duration::from_secs(3599)).await;
    assert!(send(&app, keyed("/", "k", "a")).await.is_replay());
    tokio::time::advance(Duration::from_secs(2)).await;
    send(&app, keyed("/", "k", "another body"))
        .await
        .assert_fresh(200);
    assert_eq!(runs.count(), 2);
}

/// For example, a proxy returns the headers of another server, which hyper has cut out of its
/// network buffer.
#[idempotent]
async fn tagged(State(buffer): State<Arc<[u8]>>) -> [(HeaderName, HeaderValue); 1] {
    [(
        header::ETAG,
        HeaderValue::from_maybe_shared(Bytes::from_owner(buffer)).unwrap(),
    )]
}

#[tokio::test]
async fn a_record_keeps_no_network_buffer_in_memory() {
    let buffer: Arc<[u8]> = Arc::from(*b"\"7\"");
    let routes = Router::new()
        .route("/", post(tagged))
        .with_state(Arc::clone(&buffer));
    let app = InMemory::shared().on(routes);
    let references = Arc::strong_count(&buffer);
    for is_replay in [false, true] {
        let reply = send(&app, keyed("/", "k", "")).await;
        assert_eq!(reply.outcome(), Outcome::new(200, is_replay));
        assert_eq!(reply.headers["etag"], "\"7\"");
    }
    assert_eq!(Arc::strong_count(&buffer), references);
}

#[tokio::test]
async fn a_sensitive_header_stays_sensitive() {
    #[idempotent]
    async fn issue_token() -> [(&'static str, HeaderValue); 1] {
        let mut token = HeaderValue::from_static("secret");
        token.set_sensitive(true);
        [("x-token", token)]
    }
    let app = app(issue_token, &Runs::default());
    send(&app, keyed("/", "k", "")).await.assert_fresh(200);
    let replay = send(&app, keyed("/", "k", "")).await;
    assert!(replay.is_replay() && replay.headers["x-token"].is_sensitive());
}
