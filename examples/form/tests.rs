//! What a person sees, and what is saved.

use std::{
    sync::{Arc, Barrier},
    time::Duration,
};

use axum::{Extension, Router, body::Body, extract::Request};
use idempotent_runtime::Settings;
use idempotent_tests::{
    http::{Reply, send},
    sqlite::SqliteFile,
};
use sqlx::{SqlitePool, sqlite::SqlitePoolOptions};
use tokio::task::JoinSet;
use uuid::Uuid;

use crate::{CHANGED_PAGE, MAX_UPLOAD_BYTES, RELOAD_PAGE, app};

async fn start(database: &SqliteFile) -> Router {
    start_with(database.pool(), Settings::default()).await
}

/// Each test has a runtime of its own.
async fn start_with(pool: SqlitePool, settings: Settings) -> Router {
    let (app, runtime) = app(pool, settings).await.unwrap();
    app.layer(Extension(runtime))
}

/// Opens the form, and returns its id.
async fn open_form(app: &Router) -> String {
    let page = send(app, Request::new(Body::empty())).await.text();
    let (_, rest) = page.split_once(r#"name="form_id" value=""#).unwrap();
    rest.split_once('"').unwrap().0.to_owned()
}

async fn submit(app: &Router, form_id: &str, title: &str, file: &str) -> Reply {
    // A browser chooses a new boundary each time.
    let boundary = Uuid::new_v4();
    let fields = [("form_id", form_id), ("title", title), ("file", file)].map(|(name, value)| {
        format!("--{boundary}\r\nContent-Disposition: form-data; name={name}\r\n\r\n{value}\r\n")
    });
    let content_type = format!("multipart/form-data; boundary={boundary}");
    let request = Request::post("/documents").header("content-type", content_type);
    let body = Body::from(format!("{}--{boundary}--", fields.concat()));
    send(app, request.body(body).unwrap()).await
}

async fn saved_files(database: &SqliteFile) -> Vec<String> {
    let files = sqlx::query_scalar("SELECT CAST(file AS TEXT) FROM documents");
    files.fetch_all(&database.pool()).await.unwrap()
}

#[track_caller]
fn assert_page(reply: &Reply, status: u16, page: &str) {
    reply.assert_fresh(status);
    assert_eq!(reply.headers["content-type"], "text/html; charset=utf-8");
    assert_eq!(reply.text(), page);
}

#[tokio::test]
async fn each_form_is_saved_once() {
    let database = SqliteFile::new();
    let app = start(&database).await;
    for _ in 0..2 {
        let id = open_form(&app).await;
        submit(&app, &id, "CV", "one").await.assert_fresh(303);
        submit(&app, &id, "CV", "one").await.assert_replayed(303);
    }
    assert_eq!(saved_files(&database).await, ["one", "one"]);
}

#[tokio::test]
async fn a_changed_form_gets_a_page_that_says_so() {
    let database = SqliteFile::new();
    let app = start(&database).await;
    let id = open_form(&app).await;
    submit(&app, &id, "CV", "one").await.assert_fresh(303);
    for (title, file) in [("CV", "two"), ("Letter", "one")] {
        assert_page(&submit(&app, &id, title, file).await, 422, CHANGED_PAGE);
    }
    assert_eq!(saved_files(&database).await, ["one"]);
}

#[tokio::test]
async fn a_file_that_is_too_large_does_not_use_up_the_form() {
    let database = SqliteFile::new();
    let app = start(&database).await;
    let id = open_form(&app).await;
    let too_large = submit(&app, &id, "CV", &"x".repeat(MAX_UPLOAD_BYTES)).await;
    too_large.assert_fresh(413);
    assert!(too_large.text().starts_with("<p>This file is too large"));
    submit(&app, &id, "CV", "one").await.assert_fresh(303);
}

fn pool_that_waits_after_an_insert(database: &SqliteFile, inserted: Arc<Barrier>) -> SqlitePool {
    let pool = SqlitePoolOptions::new().after_connect(move |connection, _| {
        let inserted = Arc::clone(&inserted);
        Box::pin(async move {
            let mut handle = connection.lock_handle().await?;
            handle.set_update_hook(move |change| {
                if change.table == "documents" {
                    inserted.wait();
                }
            });
            Ok(())
        })
    });
    pool.connect_lazy_with(database.options())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_slow_double_click_asks_for_a_reload() {
    let database = SqliteFile::new();
    let inserted = Arc::new(Barrier::new(2));
    let pool = pool_that_waits_after_an_insert(&database, Arc::clone(&inserted));
    let settings = Settings::default().wait(Duration::ZERO);
    let app = start_with(pool, settings).await;
    let id = open_form(&app).await;
    let mut clicks = JoinSet::new();
    for _ in 0..2 {
        let (app, id) = (app.clone(), id.clone());
        clicks.spawn(async move { submit(&app, &id, "CV", "one").await });
    }
    let second_click = clicks.join_next().await.unwrap().unwrap();
    inserted.wait();
    assert_page(&second_click, 503, RELOAD_PAGE);
    clicks.join_next().await.unwrap().unwrap().assert_fresh(303);

    submit(&app, &id, "CV", "one").await.assert_replayed(303);
    assert_eq!(saved_files(&database).await, ["one"]);
}

#[tokio::test]
async fn an_outage_of_the_store_asks_for_a_reload() {
    let database = SqliteFile::new();
    let pool = database.pool();
    let app = start_with(pool.clone(), Settings::default()).await;
    let id = open_form(&app).await;
    pool.close().await;
    assert_page(&submit(&app, &id, "CV", "one").await, 503, RELOAD_PAGE);

    let app = start(&database).await;
    submit(&app, &id, "CV", "one").await.assert_fresh(303);
    assert_eq!(saved_files(&database).await, ["one"]);
}

#[cfg(feature = "servers")]
#[tokio::test]
async fn a_form_that_the_back_button_restores_is_saved_once() {
    use idempotent_tests::webdriver::{Browser, ENTER};
    use tokio::net::TcpListener;

    let database = SqliteFile::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, start(&database).await).into_future());

    let browser = Browser::start().await;
    browser.open(&url).await;
    browser.press("//input[@name='title']", "CV").await;
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
    browser.press("//input[@name='file']", file).await;
    browser.press("//button", ENTER).await;
    assert_eq!(browser.text("//p").await, "Your documents: 1");

    browser.back().await;
    browser.press("//button", ENTER).await;
    assert_eq!(browser.text("//p").await, "Your documents: 1");
    assert_eq!(saved_files(&database).await.len(), 1);
}
