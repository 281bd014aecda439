//! A stalled upload ends, and a slow one does not.

use std::{convert::Infallible, time::Duration};

use axum::{
    Extension, Router,
    body::{Body, to_bytes},
    extract::Path,
    http::{Request, StatusCode},
    routing::post,
};
use futures_util::{StreamExt, stream};
use idempotent_runtime::{Caller, IdempotencyRuntime, Settings, SqliteStore, Tx, idempotent};
use idempotent_tests::http::{InMemory, Outcome::Fresh, chunked, keyed, send};
use sqlx::{Sqlite, SqlitePool, sqlite::SqliteConnectOptions};
use tokio::time::{Instant, sleep};
use tower_http::limit::RequestBodyLimitLayer;

async fn read(body: Body) -> StatusCode {
    to_bytes(body, usize::MAX)
        .await
        .map_or(StatusCode::BAD_REQUEST, |_| StatusCode::OK)
}

#[idempotent(key = id, subject = "ada")]
async fn file(Path(id): Path<u32>, body: Body) -> StatusCode {
    read(body).await
}

#[idempotent(key = id, subject = "ada")]
async fn slow_reader(Path(id): Path<u32>, body: Body) {
    let mut chunks = body.into_data_stream();
    while chunks.next().await.transpose().unwrap().is_some() {
        sleep(Duration::from_mins(5)).await;
    }
}

#[idempotent]
async fn text(_body: String) {}

#[idempotent]
async fn unread() {}

fn app() -> Router {
    let routes = Router::new()
        .route("/files/{id}", post(file))
        .route("/slow/{id}", post(slow_reader))
        .route("/text", post(text))
        .route("/unread", post(unread));
    InMemory::shared().on(routes)
}

/// Ten chunks of `bytes`, each after a pause.
fn slow_body(bytes: usize, pause_secs: u64) -> Body {
    Body::from_stream(stream::iter(0..10).then(move |_| async move {
        sleep(Duration::from_secs(pause_secs)).await;
        Ok::<_, Infallible>("x".repeat(bytes))
    }))
}

#[tokio::test(start_paused = true)]
async fn an_upload_that_stalls_or_trickles_ends_and_its_retry_runs() {
    let app = app();
    for (path, status) in [("/files/1", 400), ("/text", 408), ("/unread", 408)] {
        for body in [slow_body(1024, 7200), slow_body(1, 20)] {
            let start = Instant::now();
            assert_eq!(
                send(&app, keyed(path, "k", body)).await.status,
                status,
                "{path}"
            );
            assert_eq!(start.elapsed().as_secs(), 30, "{path}");
        }
        let retry = send(&app, keyed(path, "k", slow_body(1024, 20))).await;
        assert_eq!(retry.outcome(), Fresh(200), "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_timeout_restarts_after_each_kib() {
    let fast_start = stream::iter([Ok("x".repeat(1024).into())]);
    let then_a_trickle = fast_start.chain(slow_body(1, 20).into_data_stream());
    for (case, body, status) in [
        ("1 KiB in two chunks", slow_body(512, 12), 200),
        ("a little less", slow_body(511, 12), 408),
        ("only one KiB", Body::from_stream(then_a_trickle), 408),
    ] {
        let reply = send(&app(), keyed("/text", "k", body)).await;
        assert_eq!(reply.status, status, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_setting_upload_timeout_applies_only_to_requests_with_a_key() {
    let settings = Settings::default().upload_timeout(Duration::from_secs(5));
    let routes = Router::new().route("/", post(text));
    let app = InMemory::with(Caller::shared(), settings).on(routes);
    send(&app, keyed("/", "k", slow_body(1024, 6)))
        .await
        .assert_fresh(408);
    let without_key = Request::post("/").body(slow_body(1, 7200)).unwrap();
    send(&app, without_key).await.assert_fresh(200);
}

#[tokio::test(start_paused = true)]
async fn the_time_of_the_handler_does_not_count() {
    assert_eq!(
        send(&app(), keyed("/slow/1", "k", slow_body(1, 1)))
            .await
            .status,
        200
    );
}

#[tokio::test]
async fn the_extractor_still_recognizes_the_limit_of_a_layer() {
    let app = app().layer(RequestBodyLimitLayer::new(3));
    assert_eq!(
        send(&app, keyed("/text", "k", chunked("long")))
            .await
            .status,
        413
    );
}

#[tokio::test]
async fn a_stalled_upload_without_a_key_does_not_keep_its_transaction() {
    #[idempotent(transaction)]
    async fn import(_tx: Tx<Sqlite>, body: Body) -> StatusCode {
        read(body).await
    }

    let directory = tempfile::tempdir().unwrap();
    let options = SqliteConnectOptions::new()
        .filename(directory.path().join("keys.db"))
        .create_if_missing(true);
    let pool = SqlitePool::connect_with(options).await.unwrap();
    SqliteStore::migrate(&pool).await.unwrap();
    let runtime = IdempotencyRuntime::builder(Caller::shared())
        .settings(Settings::default().upload_timeout(Duration::from_secs(1)))
        .store(SqliteStore::new(pool, "imports").await.unwrap());
    let app = Router::new()
        .route("/", post(import))
        .layer(Extension(runtime.build().unwrap()));
    let request = Request::post("/").body(slow_body(1, 10)).unwrap();
    assert_eq!(send(&app, request).await.status, 408);
}
