//! An operator decides a payment in a real browser, with the keyboard only.

use std::{future::pending, time::Duration};

use axum::{Extension, Router, extract::State, routing::post};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, Settings, SqliteStore, StepError, Steps,
    admin::{Admin, Operator},
    idempotent,
};
use idempotent_tests::{
    process::{Process, arguments, is_listening},
    sqlite::SqliteFile,
    wait::eventually,
};
use reqwest::Client;
use rustix::process::{Signal, getpid, kill_process};
use serde_json::Value;
use sqlx::SqlitePool;
use tokio::net::TcpListener;

use crate::webdriver::{Browser, ENTER, TAB};

/// The table `charges` stands for a provider that charges for every call.
#[idempotent]
async fn pay(State(pool): State<SqlitePool>, mut steps: Steps) -> Result<String, StepError> {
    steps.reference("order 17");
    let charge = async |key: String| {
        sqlx::query("INSERT INTO charges VALUES ($1)")
            .bind(key)
            .execute(&pool)
            .await?;
        kill_process(getpid(), Signal::KILL).unwrap();
        pending::<sqlx::Result<String>>().await
    };
    steps
        .call("charge", &(), charge)
        .key_lifetime(Duration::ZERO)
        .await
}

#[tokio::test]
#[ignore = "another test starts this service in a process of its own"]
async fn service() {
    let pool = SqlitePool::connect(&arguments::<String>()).await.unwrap();
    let settings = Settings::default()
        .lease(Duration::from_secs(5))
        .call_timeout(Duration::from_secs(5))
        .call_grace_period(Duration::from_millis(1));
    let store = SqliteStore::new(pool.clone(), "tests").await.unwrap();
    let runtime = IdempotencyRuntime::builder(Caller::shared())
        .settings(settings)
        .store(store)
        .build()
        .unwrap();
    let admin = Admin::new(runtime.clone(), async |_| {
        Ok::<_, ()>(Operator::decider("olga"))
    });
    let app = Router::new()
        .route("/pay", post(pay))
        .nest_service("/{region}/admin", admin.into_router())
        .layer(Extension(runtime))
        .with_state(pool);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    is_listening(listener.local_addr().unwrap());
    axum::serve(listener, app).await.unwrap();
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a browser")]
async fn a_killed_payment_is_decided_and_finishes_with_one_charge() {
    let file = SqliteFile::new();
    let pool = file.pool();
    SqliteStore::migrate(&pool).await.unwrap();
    sqlx::raw_sql("CREATE TABLE charges (key TEXT)")
        .execute(&pool)
        .await
        .unwrap();
    let client = Client::builder().no_proxy().build().unwrap();
    let purchase = |service: &Process| {
        client
            .post(format!("{}/pay", service.url()))
            .header("idempotency-key", "purchase")
            .send()
    };

    let killed = Process::start("browser::service", &file.url()).await;
    purchase(&killed).await.unwrap_err();
    killed.wait_for_kill().await;

    let service = Process::start("browser::service", &file.url()).await;
    let admin = format!("{}/eu/admin", service.url());
    let browser = Browser::start().await;
    let has_version = async || {
        let list = client.get(format!("{admin}/api/journals")).send().await;
        let list: Value = list.unwrap().json().await.unwrap();
        list["journals"][0]["version"].is_string()
    };
    assert_eq!(purchase(&service).await.unwrap().status(), 409);
    eventually("the journal can be decided", has_version).await;

    browser.open(&admin).await;
    browser.press("//a[contains(., 'In doubt')]", ENTER).await;
    browser.find("//h1[.='Open journals']").await;
    browser
        .press(
            "//tr[contains(., 'Outcome unknown')]//a[.='order 17']",
            ENTER,
        )
        .await;
    let provider_key = browser.text("//ol//code").await;
    browser
        .find("//ol//button[.='Copy' and not(@hidden)]")
        .await;
    browser
        .press("//summary[contains(., 'has a result')]", ENTER)
        .await;
    // The closing quote is missing. The space ticks the confirmation.
    browser
        .press(
            "//textarea",
            &format!("\"ch_1{TAB}ticket 17{TAB} {TAB}{ENTER}"),
        )
        .await;
    browser
        .find("//*[@role='alert' and contains(., 'not valid JSON')]")
        .await;
    browser
        .press("//textarea", &format!("\"{TAB}{TAB} {TAB}{ENTER}"))
        .await;
    browser
        .find("//*[@role='status' and contains(., 'was stored')]")
        .await;
    let console = browser.console().await;
    assert!(
        !console.contains("Content Security Policy") && !console.contains("Uncaught"),
        "{console}"
    );

    let response = purchase(&service).await.unwrap();
    assert_eq!(response.text().await.unwrap(), "ch_1");
    let charges: Vec<String> = sqlx::query_scalar("SELECT key FROM charges")
        .fetch_all(&pool)
        .await
        .unwrap();
    assert_eq!(charges, [provider_key]);
}
