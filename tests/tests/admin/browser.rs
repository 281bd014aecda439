//! An operator pauses, decides and resumes a payment in a real browser, with the keyboard only.

use std::{future::pending, time::Duration};

use axum::{Extension, Router, routing::post};
use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, Settings, SqliteStore,
    admin::{Admin, Operator},
    idempotent,
    workflow::{CallSafety, Steps, Workflow},
};
use idempotent_tests::{
    process::{Process, arguments, is_listening},
    sqlite::SqliteFile,
    wait::eventually,
    webdriver::{Browser, ENTER, TAB},
};
use reqwest::Client;
use rustix::process::{Signal, getpid, kill_process};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sqlx::SqlitePool;
use tokio::net::TcpListener;

#[derive(Serialize, Deserialize)]
struct Payment;

#[idempotent(workflow)]
async fn pay() -> Payment {
    Payment
}

impl Workflow for Payment {
    const NAME: &str = "payment";
    type State = SqlitePool;
    type Response = String;

    /// The table `charges` stands for a provider that charges for every call.
    async fn run(self, pool: &SqlitePool, steps: &mut Steps) -> Result<String, BoxError> {
        steps.set_reference("order 17");
        let charge = async |key: String| {
            sqlx::query("INSERT INTO charges VALUES ($1)")
                .bind(key)
                .execute(pool)
                .await?;
            kill_process(getpid(), Signal::KILL).unwrap();
            pending::<sqlx::Result<String>>().await
        };
        Ok(steps
            .call("charge", &(), CallSafety::AtMostOnce, charge)
            .await?)
    }
}

#[tokio::test]
#[ignore = "another test starts this service in a process of its own"]
async fn service() {
    let pool = SqlitePool::connect(&arguments::<String>()).await.unwrap();
    let settings = Settings::default()
        .workflows(|workflows| workflows.worker_interval(Duration::from_millis(100)))
        .lease(Duration::from_secs(5))
        .workflows(|workflows| {
            workflows
                .call_timeout(Duration::from_secs(5))
                .call_grace_period(Duration::from_millis(1))
        });
    let store = SqliteStore::new(pool.clone(), "tests").await.unwrap();
    let runtime = IdempotencyRuntime::builder(Caller::shared())
        .settings(settings)
        .store(store)
        .workflow::<Payment>(pool)
        .build()
        .unwrap();
    let admin = Admin::new(runtime.clone(), async |_| {
        Ok::<_, ()>(Operator::decider("olga"))
    });
    let app = Router::new()
        .route("/pay", post(pay))
        .nest_service("/{region}/admin", admin.into_router())
        .layer(Extension(runtime));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    is_listening(listener.local_addr().unwrap());
    axum::serve(listener, app).await.unwrap();
}

#[tokio::test]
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
    let first_journal = async || {
        let list = client.get(format!("{admin}/api/journals")).send().await;
        let list: Value = list.unwrap().json().await.unwrap();
        list["journals"][0].clone()
    };
    assert_eq!(purchase(&service).await.unwrap().status(), 409);
    eventually("the journal is parked and can be decided", async || {
        let journal = first_journal().await;
        journal["state"] == "parked" && journal["version"].is_string()
    })
    .await;
    let steer = async |action: &str, outcome: &str| {
        let summary = format!("//summary[strong='{action}']");
        browser.press(&summary, ENTER).await;
        let reason = format!("{summary}/..//input[@name='reason']");
        browser
            .press(&reason, &format!("ticket 17{TAB} {TAB}{ENTER}"))
            .await;
        browser
            .find(&format!("//*[@role='status' and contains(., '{outcome}')]"))
            .await;
    };

    browser.open(&admin).await;
    browser.press("//a[contains(., 'Parked')]", ENTER).await;
    browser.find("//h1[.='Open journals']").await;
    browser
        .press(
            "//tr[contains(., 'Needs a decision')]//a[.='order 17']",
            ENTER,
        )
        .await;
    steer("Pause", "was paused").await;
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
        .find("//*[@role='status' and contains(., 'still paused')]")
        .await;
    steer("Resume", "was resumed").await;
    let console = browser.console().await;
    assert!(
        !console.contains("Content Security Policy") && !console.contains("Uncaught"),
        "{console}"
    );

    eventually("the worker has finished the payment", async || {
        first_journal().await.is_null()
    })
    .await;
    let response = purchase(&service).await.unwrap();
    assert_eq!(response.text().await.unwrap(), "ch_1");
    let charges: Vec<String> = sqlx::query_scalar("SELECT key FROM charges")
        .fetch_all(&pool)
        .await
        .unwrap();
    assert_eq!(charges, [provider_key]);
}
