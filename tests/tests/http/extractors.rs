//! The extractors of a handler see the whole request.

use std::{convert::Infallible, future::ready, time::Duration};

use axum::{
    Extension, Form, Json, RequestExt, Router,
    body::{Body, Bytes, to_bytes},
    extract::{ConnectInfo, FromRequest, OriginalUri, Path, RawForm, Request, State},
    http::{HeaderMap, StatusCode},
    response::{IntoResponse, Response},
    routing::post,
};
use futures_util::StreamExt as _;
use http_body::Frame;
use http_body_util::{BodyExt as _, Full, StreamBody};
use idempotent_runtime::idempotent;
use idempotent_tests::http::{
    InMemory,
    Outcome::{Fresh, Replayed},
    Runs, chunked, keyed, post as post_to, send,
};
use serde::{Deserialize, Serialize};

const MIB: usize = 1024 * 1024;

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Order {
    n: u32,
}

/// An extractor that uses the whole request.
struct Validated(Order, String);

impl<S: Send + Sync> FromRequest<S> for Validated {
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        let note = request
            .extensions()
            .get::<Note>()
            .map(|note| note.0.clone())
            .unwrap_or_default();
        let Json(order) = Json::<Order>::from_request(request, state)
            .await
            .map_err(IntoResponse::into_response)?;
        if order.n == 0 {
            return Err((StatusCode::UNPROCESSABLE_ENTITY, "n is zero").into_response());
        }
        Ok(Self(order, note))
    }
}

/// An extractor that reads the body in another task.
struct Elsewhere(usize);

impl<S: Send + Sync> FromRequest<S> for Elsewhere {
    type Rejection = StatusCode;

    async fn from_request(request: Request, _: &S) -> Result<Self, StatusCode> {
        let read = tokio::spawn(to_bytes(request.into_body(), 8 * MIB));
        read.await
            .unwrap()
            .map(|bytes| Self(bytes.len()))
            .map_err(|_| StatusCode::PAYLOAD_TOO_LARGE)
    }
}

/// An extractor that reads only the first part of the body.
struct Peek(Vec<u8>);

impl<S: Send + Sync> FromRequest<S> for Peek {
    type Rejection = StatusCode;

    async fn from_request(request: Request, _: &S) -> Result<Self, StatusCode> {
        let mut body = request.with_limited_body().into_body();
        let first = body
            .frame()
            .await
            .ok_or(StatusCode::BAD_REQUEST)?
            .map_err(|_| StatusCode::BAD_REQUEST)?;
        Ok(Self(
            first
                .into_data()
                .map_err(|_| StatusCode::BAD_REQUEST)?
                .to_vec(),
        ))
    }
}

#[derive(Clone)]
struct Note(String);

#[idempotent]
async fn bytes(
    Extension(note): Extension<Note>,
    OriginalUri(uri): OriginalUri,
    body: Bytes,
) -> String {
    format!("{} {uri} {body:?}", note.0)
}

#[idempotent]
async fn string(ConnectInfo(peer): ConnectInfo<u8>, body: String) -> String {
    format!("{peer} {body}")
}

#[idempotent]
async fn urlencoded(Path(id): Path<u32>, Form(order): Form<Order>) -> String {
    format!("{id} {}", order.n)
}

#[idempotent]
async fn raw_form(RawForm(form): RawForm) -> Bytes {
    form
}

#[idempotent]
async fn validated(Validated(order, note): Validated) -> String {
    format!("{} {note}", order.n)
}

#[idempotent]
async fn elsewhere(Elsewhere(read): Elsewhere) -> String {
    read.to_string()
}

#[idempotent]
async fn peek(Peek(first): Peek) -> String {
    String::from_utf8(first).unwrap()
}

#[idempotent]
async fn optional(order: Result<Json<Order>, axum::extract::rejection::JsonRejection>) -> String {
    order.is_ok().to_string()
}

#[idempotent]
async fn whole(request: Request) -> Response {
    let note = request
        .extensions()
        .get::<Note>()
        .map(|note| note.0.clone())
        .unwrap_or_default();
    let uri = request.uri().to_string();
    let body = to_bytes(request.into_body(), usize::MAX).await.unwrap();
    format!("{note} {uri} {}", body.len()).into_response()
}

#[tokio::test]
async fn every_extractor_sees_the_whole_request() {
    let router = Router::new()
        .route("/bytes", post(bytes))
        .route("/string", post(string))
        .route("/urlencoded/{id}", post(urlencoded))
        .route("/raw_form", post(raw_form))
        .route("/validated", post(validated))
        .route("/elsewhere", post(elsewhere))
        .route("/peek", post(peek))
        .route("/optional", post(optional))
        .nest("/nested", Router::new().route("/whole", post(whole)))
        .layer(axum::extract::connect_info::MockConnectInfo(7_u8))
        .layer(Extension(Note("note".to_owned())));
    let app = InMemory::shared().on(router);
    let order = r#"{"n":5}"#;
    let long = "x".repeat(100_000);
    let cases = [
        (
            "/bytes",
            "application/json",
            order,
            r#"note /bytes b"{\"n\":5}""#,
        ),
        ("/string", "text/plain", "text", "7 text"),
        (
            "/urlencoded/3",
            "application/x-www-form-urlencoded",
            "n=4",
            "3 4",
        ),
        (
            "/raw_form",
            "application/x-www-form-urlencoded",
            "n=4&m",
            "n=4&m",
        ),
        ("/validated", "application/json", order, "5 note"),
        ("/optional", "application/json", order, "true"),
        ("/optional", "application/json", "{", "false"),
        ("/elsewhere", "text/plain", &long, "100000"),
        ("/peek", "text/plain", "abc", "abc"),
        ("/nested/whole", "text/plain", &long, "note /whole 100000"),
    ];
    for (n, (path, content_type, body, answer)) in cases.into_iter().enumerate() {
        for known in [true, false] {
            let request = |key: Option<String>| {
                let body = if known {
                    Body::from(body.to_owned())
                } else {
                    chunked(body.to_owned())
                };
                let mut request = post_to(path).header("content-type", content_type);
                if let Some(key) = key {
                    request = request.header("idempotency-key", key);
                }
                request.body(body).unwrap()
            };
            assert_eq!(
                send(&app, request(None)).await.text(),
                answer,
                "{path}: without a key"
            );
            let key = Some(format!("{n}{known}"));
            let first = send(&app, request(key.clone())).await;
            assert_eq!(
                (first.outcome(), first.text().as_str()),
                (Fresh(200), answer),
                "{path}: with a key"
            );
            let again = send(&app, request(key)).await;
            assert_eq!(
                (again.outcome(), again.text().as_str()),
                (Replayed(200), answer),
                "{path}: again"
            );
        }
    }
    let rejected = send(&app, keyed("/validated", "zero", r#"{"n":0}"#)).await;
    assert_eq!(
        (rejected.status.as_u16(), rejected.text().as_str()),
        (422, "n is zero")
    );
}

#[idempotent]
async fn trailers(State(runs): State<Runs>, request: Request) -> String {
    let body = request.into_body().collect().await.unwrap();
    let sum = body.trailers().and_then(|trailers| trailers.get("x-sum"));
    format!("{} {sum:?}", runs.add())
}

#[tokio::test]
async fn a_handler_sees_the_trailers_of_a_request() {
    let routes = Router::new().route("/trailers", post(trailers));
    let app = InMemory::shared().on(routes.with_state(Runs::default()));
    let body = || {
        let mut trailers = HeaderMap::new();
        trailers.insert("x-sum", "7".parse().unwrap());
        let frames = [
            Ok::<_, Infallible>(Frame::data(Bytes::from_static(b"body"))),
            Ok(Frame::trailers(trailers)),
        ];
        Body::new(StreamBody::new(futures_util::stream::iter(frames)))
    };
    let plain = send(&app, post_to("/trailers").body(body()).unwrap()).await;
    assert_eq!(plain.text(), "1 Some(\"7\")");
    let reply = send(&app, keyed("/trailers", "k", body())).await;
    assert_eq!(reply.text(), "2 Some(\"7\")");

    let trailers = body().collect().await.unwrap().trailers().cloned();
    let of_known_length = Full::new(Bytes::from("body")).with_trailers(ready(trailers.map(Ok)));
    let reply = send(&app, keyed("/trailers", "l", Body::new(of_known_length))).await;
    assert_eq!(reply.text(), "3 Some(\"7\")");
}

/// Reads a part of the body in another task, which keeps the body and reads no more.
struct PartlyRead;

impl<S: Sync> FromRequest<S> for PartlyRead {
    type Rejection = Infallible;

    async fn from_request(request: Request, _: &S) -> Result<Self, Infallible> {
        let mut stream = request.into_body().into_data_stream();
        drop(tokio::spawn(async move {
            let limit = Duration::from_millis(50);
            while let Ok(Some(_)) = tokio::time::timeout(limit, stream.next()).await {}
            tokio::time::sleep(Duration::from_mins(10)).await;
            drop(stream);
        }));
        Ok(Self)
    }
}

#[idempotent]
async fn peek_in_a_task(State(runs): State<Runs>, _body: PartlyRead) -> String {
    runs.add().to_string()
}

/// The task has polled the body last, so it is woken. The request must be woken as well.
#[tokio::test(start_paused = true)]
async fn a_request_does_not_hang_when_its_extractor_stops_reading() {
    let runs = Runs::default();
    let app = InMemory::shared().on(Router::new()
        .route("/", post(peek_in_a_task))
        .with_state(runs.clone()));
    let (sender, receiver) = tokio::sync::mpsc::channel::<Result<Bytes, Infallible>>(1);
    let body = futures_util::stream::unfold(receiver, async |mut receiver| {
        let item = receiver.recv().await?;
        Some((item, receiver))
    });
    let sending = tokio::spawn(async move {
        for _ in 0..3 {
            tokio::time::sleep(Duration::from_millis(200)).await;
            drop(sender.send(Ok(Bytes::from_static(b"x"))).await);
        }
    });
    let request = keyed("/", "k", Body::from_stream(Box::pin(body)));
    let reply = tokio::time::timeout(Duration::from_mins(1), send(&app, request)).await;
    sending.await.unwrap();
    reply.expect("the request does not hang").assert_fresh(200);
}
