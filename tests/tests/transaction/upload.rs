//! The body of a request is read before its transaction begins.

use std::{convert::Infallible, time::Duration};

use axum::{
    Extension, Json, Router,
    body::{Body, Bytes},
    extract::{DefaultBodyLimit, Multipart, Path, Request},
    http::{HeaderMap, HeaderValue},
    routing::post,
};
use futures_util::{StreamExt as _, stream};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use idempotent_runtime::{Caller, IdempotencyRuntime, Settings, SqliteStore, Tx, idempotent};
use idempotent_tests::{
    http::{chunked, send},
    sqlite::SqliteFile,
};
use sqlx::Sqlite;
use tokio::{sync::oneshot, time::timeout};

const LIMIT: usize = 50_000;
/// The last part of the path, and whether the request has a header with a key.
const KINDS: [(&str, bool); 3] = [("header", true), ("header", false), ("argument", false)];

/// Returns the length of the body, and its trailers.
async fn describe(body: Body) -> String {
    let body = body.collect().await.unwrap();
    let trailers = body.trailers().cloned();
    format!("{} {trailers:?}", body.to_bytes().len())
}

#[idempotent(transaction)]
async fn import(_tx: Tx<Sqlite>, body: Body) -> String {
    describe(body).await
}

#[idempotent(transaction, key = id, subject = "partner")]
async fn import_with_id(_tx: Tx<Sqlite>, Path(id): Path<String>, body: Body) -> String {
    describe(body).await
}

#[idempotent(transaction)]
async fn form(_tx: Tx<Sqlite>, mut form: Multipart) {
    while form.next_field().await.unwrap().is_some() {}
}

#[idempotent(transaction)]
async fn json(_tx: Tx<Sqlite>, Json(_): Json<u32>) {}

#[idempotent(transaction, key = id, subject = "partner")]
async fn json_with_id(_tx: Tx<Sqlite>, Path(id): Path<String>, Json(_): Json<u32>) {}

#[idempotent]
async fn plain(_body: Body) {}

#[idempotent(key = id, subject = "partner")]
async fn plain_with_id(Path(id): Path<String>, _body: Body) {}

async fn app(file: &SqliteFile, settings: Settings) -> Router {
    let pool = file.pool();
    SqliteStore::migrate(&pool).await.unwrap();
    let runtime = IdempotencyRuntime::builder(Caller::shared())
        .settings(settings.max_request_bytes(LIMIT))
        .store(SqliteStore::new(pool, "imports").await.unwrap());
    Router::new()
        .route("/header", post(import))
        .route("/{id}", post(import_with_id))
        .route("/form", post(form))
        .route("/json", post(json))
        .route("/json/{id}", post(json_with_id))
        .route("/plain", post(plain))
        .route("/plain/{id}", post(plain_with_id))
        .layer(Extension(runtime.build().unwrap()))
}

fn request((path, has_header): (&str, bool), body: Body) -> Request {
    let mut request =
        Request::post(format!("/{path}")).header("content-type", "multipart/form-data; boundary=b");
    if has_header {
        request = request.header("idempotency-key", "k");
    }
    request.body(body).unwrap()
}

fn stalled() -> Body {
    Body::from_stream(stream::pending::<Result<Bytes, Infallible>>())
}

/// SQLite has one transaction at a time, like a pool with one connection.
#[tokio::test]
async fn a_body_that_is_still_arriving_keeps_no_other_transaction_waiting() {
    let file = SqliteFile::new();
    let app = app(&file, Settings::default()).await;
    for kind in KINDS.into_iter().chain([("form", false)]) {
        let (report_read, read) = oneshot::channel();
        let (finish, finished) = oneshot::channel();
        let body = Body::from_stream(stream::once(async {
            report_read.send(()).unwrap();
            finished.await
        }));
        let other = async {
            read.await.unwrap();
            let other = send(&app, request(("header", false), Body::empty()));
            let other = timeout(Duration::from_secs(20), other).await;
            assert!(other.is_ok_and(|other| other.status == 200), "{kind:?}");
            finish.send("--b--\r\n").unwrap();
        };
        let (upload, ()) = tokio::join!(send(&app, request(kind, body)), other);
        upload.assert_fresh(200);
    }
}

#[tokio::test]
async fn the_handler_gets_the_whole_body_and_its_trailers() {
    let file = SqliteFile::new();
    let app = app(&file, Settings::default()).await;
    for kind in KINDS {
        let mut trailers = HeaderMap::new();
        trailers.insert("digest", HeaderValue::from_static("7"));
        let data = || Frame::data(Bytes::from("tea"));
        let frames = stream::iter([data(), data(), Frame::trailers(trailers)]);
        let body = Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>)));
        let reply = send(&app, request(kind, body)).await;
        assert_eq!(reply.text(), r#"6 Some({"digest": "7"})"#, "{kind:?}");
    }
}

#[tokio::test]
async fn a_body_over_the_limit_gets_a_413_unless_the_route_raises_the_limit() {
    let file = SqliteFile::new();
    let app = app(&file, Settings::default()).await;
    let lowered = app.clone().layer(DefaultBodyLimit::max(2000));
    let raised = app.clone().layer(DefaultBodyLimit::max(3 << 20));
    for kind in KINDS {
        for (app, bytes, status) in [
            (&app, LIMIT + 1, 413),
            (&lowered, 2001, 413),
            (&raised, LIMIT + 1, 200),
        ] {
            for body in [Body::from(vec![0; bytes]), chunked(vec![0; bytes])] {
                let reply = send(app, request(kind, body)).await;
                assert_eq!(reply.status, status, "{kind:?} {bytes}");
            }
        }
    }
}

#[tokio::test]
async fn a_body_that_stalls_gets_a_408() {
    let file = SqliteFile::new();
    let settings = Settings::default().upload_timeout(Duration::from_secs(1));
    let app = app(&file, settings).await;
    let uploads = KINDS.map(|kind| send(&app, request(kind, stalled())));
    let replies = futures_util::future::join_all(uploads).await;
    let statuses: Vec<_> = replies.iter().map(|reply| reply.status).collect();
    assert_eq!(statuses, [408; 3]);
}

#[tokio::test]
async fn the_extractor_can_reject_a_request_before_its_body_has_arrived() {
    let file = SqliteFile::new();
    let app = app(&file, Settings::default()).await;
    for path in ["json", "json/7"] {
        let reply = send(&app, request((path, false), stalled())).await;
        assert_eq!(reply.status, 415, "{path}");
    }
}

#[tokio::test]
async fn without_a_transaction_and_a_header_key_the_body_is_not_read() {
    let file = SqliteFile::new();
    let app = app(&file, Settings::default()).await;
    for path in ["plain", "plain/7"] {
        let reply = send(&app, request((path, false), stalled())).await;
        assert_eq!(reply.status, 200, "{path}");
    }
}
