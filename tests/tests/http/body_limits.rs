//! The limits of request bodies, with and without a key.

use std::{
    convert::Infallible,
    future::ready,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll},
};

use axum::{
    Json, Router,
    body::{Body, Bytes, to_bytes},
    extract::{DefaultBodyLimit, Multipart, Request, State},
    http::{HeaderMap, StatusCode},
    response::{IntoResponse, Response},
    routing::post,
};
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt as _;
use idempotent_runtime::{Caller, IdempotencyLayer, Settings, idempotent};
use idempotent_tests::http::{
    InMemory,
    Outcome::{Fresh, Replayed},
    Runs, chunked, keyed, post as post_to, send,
};

const MIB: usize = 1024 * 1024;

#[idempotent]
async fn json(State(runs): State<Runs>, Json(text): Json<String>) -> String {
    format!("{} {}", runs.add(), text.len())
}

#[idempotent]
async fn raw(State(runs): State<Runs>, request: Request) -> Result<String, StatusCode> {
    let body = to_bytes(request.into_body(), usize::MAX)
        .await
        .map_err(|_| StatusCode::IM_A_TEAPOT)?;
    Ok(format!("{} {}", runs.add(), body.len()))
}

#[idempotent]
async fn unread(State(runs): State<Runs>) -> String {
    runs.add().to_string()
}

#[idempotent]
async fn form(State(runs): State<Runs>, mut form: Multipart) -> Result<String, Response> {
    let mut read = 0;
    while let Some(field) = form
        .next_field()
        .await
        .map_err(IntoResponse::into_response)?
    {
        read += field
            .bytes()
            .await
            .map_err(IntoResponse::into_response)?
            .len();
    }
    Ok(format!("{} {read}", runs.add()))
}

fn app(settings: Settings) -> (InMemory, Router, Runs) {
    let in_memory = InMemory::with(Caller::shared(), settings);
    let runs = Runs::default();
    let router = Router::new()
        .route("/json", post(json))
        .route("/raw", post(raw))
        .route("/unread", post(unread))
        .route("/form", post(form))
        .route("/small", post(json).layer(DefaultBodyLimit::max(64)))
        .route("/large", post(json).layer(DefaultBodyLimit::max(32 * MIB)))
        .route("/unlimited", post(json).layer(DefaultBodyLimit::disable()))
        .with_state(runs.clone());
    (in_memory.clone(), in_memory.on(router), runs)
}

/// A JSON string with this number of bytes.
fn text(bytes: usize) -> String {
    format!("\"{}\"", "x".repeat(bytes - 2))
}

#[tokio::test]
async fn the_limit_of_the_extractor_is_the_same_with_and_without_a_key() {
    let (in_memory, app, runs) = app(Settings::default());
    for (path, fits, too_large) in [
        ("/json", 2 * MIB, 2 * MIB + 1),
        ("/small", 64, 65),
        ("/unlimited", 3 * MIB, 16 * MIB + 1),
    ] {
        for known in [true, false] {
            let body = |bytes| {
                if known {
                    Body::from(text(bytes))
                } else {
                    chunked(text(bytes))
                }
            };
            let plain = |bytes| {
                post_to(path)
                    .header("content-type", "application/json")
                    .body(body(bytes))
                    .unwrap()
            };
            let key = format!("{path}{known}");
            assert_eq!(send(&app, plain(fits)).await.status, 200, "{path}");
            assert_eq!(
                send(&app, keyed(path, &key, body(too_large))).await.status,
                413,
                "{path} {known}"
            );
            if path != "/unlimited" {
                assert_eq!(send(&app, plain(too_large)).await.status, 413);
            }
            assert_eq!(in_memory.store.in_progress(), 0, "nothing was claimed");
            assert_eq!(
                send(&app, keyed(path, &key, body(fits))).await.outcome(),
                Fresh(200),
                "{path} {known}"
            );
            assert_eq!(
                send(&app, keyed(path, &key, body(fits))).await.outcome(),
                Replayed(200),
                "{path} {known}"
            );
        }
    }
    assert_eq!(runs.count(), 12);
}

#[tokio::test]
async fn a_body_without_a_limit_of_its_own_has_max_request_bytes() {
    let (in_memory, app, runs) = app(Settings::default().max_request_bytes(100_000));
    for path in ["/raw", "/unread", "/unlimited"] {
        for known in [true, false] {
            let body = |bytes| {
                if known {
                    Body::from(text(bytes))
                } else {
                    chunked(text(bytes))
                }
            };
            let key = format!("{path}{known}");
            let rejected = send(&app, keyed(path, &key, body(100_001))).await;
            assert_eq!(rejected.status, 413, "{path} {known}");
            assert_eq!(rejected.headers["content-type"], "application/problem+json");
            assert!(rejected.text().contains("100000"), "{}", rejected.text());
            let first = send(&app, keyed(path, &key, body(100_000))).await;
            assert_eq!(
                first.outcome(),
                Fresh(200),
                "{path} {known}: {}",
                first.text()
            );
            if path == "/raw" {
                assert!(
                    first.text().ends_with(" 100000"),
                    "all of it arrived: {}",
                    first.text()
                );
            }
            assert!(
                send(&app, keyed(path, &key, body(100_000)))
                    .await
                    .is_replay()
            );
            assert_eq!(
                send(&app, keyed(path, &key, body(99_999))).await.status,
                422,
                "a body that the handler does not read is compared too"
            );
        }
    }
    assert_eq!((runs.count(), in_memory.store.in_progress()), (6, 0));
    let small = Settings::default().max_request_bytes(10);
    let (_, app, _) = self::app(small);
    assert_eq!(
        send(&app, keyed("/raw", "k", "x".repeat(11))).await.status,
        413,
        "for a small body too"
    );
    assert_eq!(
        send(&app, keyed("/raw", "k", "x".repeat(10))).await.status,
        200
    );
}

#[tokio::test]
async fn a_form_that_is_read_by_the_handler_keeps_its_limit() {
    let (_, app, runs) = app(Settings::default());
    let request = |bytes: usize| {
        let body = format!(
            "--b\r\ncontent-disposition: form-data; name=\"a\"\r\n\r\n{}\r\n--b--\r\n",
            "x".repeat(bytes)
        );
        let request = post_to("/form").header("content-type", "multipart/form-data; boundary=b");
        request
            .header("idempotency-key", bytes.to_string())
            .body(Body::from(body))
            .unwrap()
    };
    assert_eq!(send(&app, request(3 * MIB)).await.status, 413);
    let first = send(&app, request(MIB)).await;
    first.assert_fresh(200);
    assert_eq!(first.text(), format!("1 {MIB}"));
    assert!(send(&app, request(MIB)).await.is_replay());
    assert_eq!(runs.count(), 1);
}

/// The server stops reading soon after the limit.
#[tokio::test]
async fn an_endless_body_is_rejected_at_the_limit() {
    let (in_memory, app, runs) = app(Settings::default());
    let endless = |read: Arc<AtomicUsize>| {
        let chunk = Bytes::from(vec![b'x'; 64 * 1024]);
        Body::from_stream(futures_util::stream::repeat_with(move || {
            read.fetch_add(chunk.len(), Ordering::Relaxed);
            Ok::<_, Infallible>(chunk.clone())
        }))
    };
    for (path, limit) in [
        ("/json", 2 * MIB),
        ("/raw", 16 * MIB),
        ("/unread", 16 * MIB),
    ] {
        let read = Arc::new(AtomicUsize::new(0));
        assert_eq!(
            send(&app, keyed(path, "k", endless(Arc::clone(&read))))
                .await
                .status,
            413,
            "{path}"
        );
        let read = read.load(Ordering::Relaxed);
        assert!(read <= limit + 128 * 1024, "{path}: read {read}");
    }
    assert_eq!((runs.count(), in_memory.store.len()), (0, 0));
    send(&app, keyed("/json", "k", text(10)))
        .await
        .assert_fresh(200);
}

#[tokio::test]
async fn the_limit_of_the_service_applies_if_the_extractor_leaves_the_body_unread() {
    for limit in [4096, 2 * MIB, 3 * MIB] {
        let routes = Router::new()
            .route("/raw", post(raw))
            .route("/unread", post(unread))
            .route(
                "/layer",
                post(async |_: Bytes| ()).layer(IdempotencyLayer::default()),
            )
            .layer(DefaultBodyLimit::max(limit));
        let app = InMemory::shared().on(routes.with_state(Runs::default()));
        for path in ["/raw", "/unread", "/layer"] {
            let chunks = Runs::default();
            let counter = chunks.clone();
            let endless = Body::from_stream(futures_util::stream::repeat_with(move || {
                let _ = counter.add();
                Ok::<_, Infallible>(Bytes::from_static(&[b'x'; 1024]))
            }));
            for (body, status) in [
                (endless, 413),
                (text(limit + 1).into(), 413),
                (chunked(text(limit)), 200),
            ] {
                assert_eq!(
                    send(&app, keyed(path, "k", body)).await.status,
                    status,
                    "{path} {limit}"
                );
            }
            assert_eq!(chunks.count(), limit / 1024 + 1, "{path}");
        }
    }
}

#[tokio::test]
async fn a_limit_of_a_layer_has_the_same_status() {
    let (in_memory, app, _) = app(Settings::default());
    let app = app.layer(tower_http::limit::RequestBodyLimitLayer::new(100_000));
    for path in ["/raw", "/unread"] {
        for body in [Body::from(text(100_001)), chunked(text(100_001))] {
            let reply = send(&app, keyed(path, "k", body)).await;
            assert_eq!(reply.status, 413, "{path}");
        }
    }
    assert_eq!(in_memory.store.len(), 0);
}

#[tokio::test]
async fn a_body_that_breaks_off_claims_nothing() {
    let (in_memory, app, runs) = app(Settings::default());
    for path in ["/json", "/raw", "/unread"] {
        let chunks = [
            Ok(Bytes::from_static(b"\"half")),
            Err(std::io::Error::other("gone")),
        ];
        let body = Body::from_stream(futures_util::stream::iter(chunks));
        assert_eq!(
            send(&app, keyed(path, "k", body)).await.status,
            400,
            "{path}"
        );
    }
    assert_eq!((runs.count(), in_memory.store.len()), (0, 0));
}

#[tokio::test]
async fn the_extractor_rejects_a_body_that_breaks_off_as_it_does_without_a_key() {
    let (_, app, _) = app(Settings::default());
    let request = || {
        let gone = Err::<Bytes, _>(std::io::Error::other("gone"));
        let body = Body::from_stream(futures_util::stream::iter([gone]));
        keyed("/json", "k", body)
    };
    let mut without_key = request();
    without_key.headers_mut().remove("idempotency-key");
    assert_eq!(send(&app, request()).await, send(&app, without_key).await);
}

#[tokio::test]
async fn the_limit_of_the_extractor_may_be_higher_than_max_request_bytes() {
    let (_, app, _) = app(Settings::default());
    for known in [true, false] {
        let body = || {
            let body = text(17 * MIB);
            if known {
                Body::from(body)
            } else {
                chunked(body)
            }
        };
        let plain = post_to("/large").header("content-type", "application/json");
        let plain = plain.body(body()).unwrap();
        assert_eq!(send(&app, plain).await.status, 200);
        let reply = send(&app, keyed("/large", &format!("k{known}"), body())).await;
        assert_eq!(reply.status, 200, "known length {known}: {}", reply.text());
    }
}

/// A body whose length is not the one that it declares.
pub(crate) struct WrongLength {
    /// The number of chunks that are left. Each has 1,000 bytes.
    pub(crate) chunks: usize,
    pub(crate) declared: u64,
}

impl http_body::Body for WrongLength {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if self.chunks == 0 {
            return Poll::Ready(None);
        }
        self.chunks -= 1;
        Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(&[b'x'; 1000])))))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.declared)
    }
}

#[tokio::test]
async fn a_body_that_is_longer_than_it_says_is_rejected_at_the_limit() {
    let (_, app, runs) = app(Settings::default().max_request_bytes(3000));
    for path in ["/raw", "/unread"] {
        let reply = send(
            &app,
            keyed(
                path,
                "k",
                Body::new(WrongLength {
                    chunks: 10,
                    declared: 5,
                }),
            ),
        )
        .await;
        assert_eq!(reply.status, 413, "{path}: {}", reply.text());
    }
    assert_eq!(runs.count(), 0);
}

/// Memory is counted for this thread only, so other tests do not disturb this one.
#[test]
fn a_body_of_100_mib_takes_no_more_memory_than_its_limit() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    let (_, app, _) = app(Settings::default());
    // One chunk exists at a time.
    let hundred_mib = || {
        let chunk = Bytes::from(vec![b'x'; 64 * 1024]);
        let chunks = (0..1600).map(move |_| Ok::<_, Infallible>(chunk.clone()));
        Body::from_stream(futures_util::stream::iter(chunks))
    };
    // While a buffer grows, the old buffer exists too. The extractor and the runtime have a buffer
    // each.
    for (path, limit) in [
        ("/json", 2 * MIB),
        ("/raw", 16 * MIB),
        ("/unread", 16 * MIB),
    ] {
        let taken = allocation_counter::measure(|| {
            let reply = runtime.block_on(send(&app, keyed(path, "k", hundred_mib())));
            assert_eq!(reply.status, 413, "{path}");
        });
        let taken = usize::try_from(taken.bytes_max).unwrap();
        assert!((MIB..4 * limit).contains(&taken), "{path}: {taken} bytes");
    }
}

/// Over HTTP/2, a body that was cut off can end without an error.
#[tokio::test]
async fn a_body_that_was_cut_off_claims_no_key() {
    let (_, app, runs) = app(Settings::default());
    for is_whole in [false, true] {
        let declared = if is_whole { 1000 } else { 2000 };
        let body = Body::new(WrongLength {
            chunks: 1,
            declared,
        });
        let reply = send(&app, keyed("/raw", "k", body)).await;
        assert_eq!(reply.status == 200, is_whole, "{}", reply.status);
    }
    assert_eq!(runs.count(), 1);
}

#[tokio::test]
async fn a_body_that_was_cut_off_claims_no_key_if_it_is_large_or_has_trailers() {
    #[idempotent]
    async fn bytes(_body: Bytes) {}

    let app = InMemory::shared().on(Router::new().route("/", post(bytes)));
    let cut_off = |declared| WrongLength {
        chunks: 1,
        declared,
    };
    let trailers = ready(Some(Ok(HeaderMap::new())));
    for body in [
        Body::new(cut_off(3 << 20)),
        Body::new(cut_off(2000).with_trailers(trailers)),
    ] {
        send(&app, keyed("/", "k", body)).await.assert_fresh(400);
    }
}

#[tokio::test]
async fn a_declared_length_above_the_limit_is_rejected_before_the_body_arrives() {
    let (_, app, _) = app(Settings::default().max_request_bytes(3000));
    let body = Body::new(WrongLength {
        chunks: 0,
        declared: 3001,
    });
    send(&app, keyed("/raw", "k", body)).await.assert_fresh(413);
}
