//! A top-up that finishes without its client, and charges once: `cargo run -p workflow`.
//!
//! This provider answers within the call. The example `stripe` waits for payments that end later.

#![expect(clippy::print_stdout, reason = "the example prints what happens")]

use std::{collections::HashSet, io, time::Duration};

use axum::{
    Extension, Json, Router,
    body::Body,
    http::{Request, StatusCode},
    routing::post,
};
use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, KeyLifetime, Settings, SqliteStore, Steps, Workflow,
    idempotent, operator::JournalFilter,
};
use serde::{Deserialize, Serialize};
use tokio::{sync::Mutex, time::sleep};
use tower::ServiceExt;

/// How long the other services remember a key. Look this up: a wrong value can charge twice.
const KEYS: KeyLifetime = KeyLifetime::AtLeast(Duration::from_hours(24));

/// Your authentication middleware inserts this value, after it has verified a credential.
#[derive(Clone)]
struct User {
    id: u64,
}

/// The handler has no effects. Each new key is a new top-up.
#[idempotent(workflow, subject = user.id)]
async fn top_up(Extension(user): Extension<User>, Json(cents): Json<u32>) -> TopUp {
    let user = user.id;
    TopUp { user, cents }
}

#[derive(Serialize, Deserialize)]
struct TopUp {
    user: u64,
    cents: u32,
}

impl Workflow for TopUp {
    const NAME: &str = "top-up";
    type State = Services;
    type Response = StatusCode;

    /// Every effect is a step. An `Ok` is final, and after an `Err` the library tries again.
    async fn run(self, services: &Services, steps: &mut Steps) -> Result<StatusCode, BoxError> {
        let is_paid = steps
            .call("charge", &self, KEYS, |key| services.charge(key, &self))
            .await?;
        if !is_paid {
            return Ok(StatusCode::PAYMENT_REQUIRED);
        }
        steps
            .call("credit", &self, KEYS, |key| services.credit(key, &self))
            .await?;
        Ok(StatusCode::CREATED)
    }
}

/// Stands in for a payment provider and a wallet. Send `key` to the real ones as their idempotency
/// key: a step can run again, and only this key prevents a second effect.
#[derive(Default)]
struct Services {
    known_keys: Mutex<HashSet<String>>,
}

impl Services {
    /// A declined card is `Ok(false)`. A timeout or a 400 is an `Err`, because this try or an
    /// earlier one may have moved money.
    async fn charge(&self, key: String, top_up: &TopUp) -> io::Result<bool> {
        if self.known_keys.lock().await.insert(key) {
            println!("provider: charges {}, but the reply is lost", top_up.cents);
            return Err(io::ErrorKind::TimedOut.into());
        }
        println!("provider: knows the key, and confirms the first charge");
        Ok(true)
    }

    async fn credit(&self, key: String, top_up: &TopUp) -> io::Result<()> {
        if self.known_keys.lock().await.insert(key) {
            println!("wallet: credits {} to user {}", top_up.cents, top_up.user);
        }
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    // A real payment must survive a restart: use a file (`sqlite://app.db?mode=rwc`) or PostgreSQL.
    let store = SqliteStore::connect("sqlite::memory:", "workflow-example").await?;
    let runtime = IdempotencyRuntime::builder(Caller::subject())
        .settings(
            Settings::default()
                .workflows(|workflows| workflows.worker_interval(Duration::from_millis(200))),
        ) // for the demo
        .store(store)
        .workflow::<TopUp>(Services::default()) // also starts the worker
        .build()?;
    let app = Router::new()
        .route("/top-ups", post(top_up))
        .layer(Extension(runtime.clone()));

    send_top_up(&app).await?;
    println!("client: leaves, and the worker continues");
    let all = JournalFilter::new();
    while !runtime.operator().journals(&all).await?.journals.is_empty() {
        sleep(Duration::from_millis(100)).await;
    }
    send_top_up(&app).await // a late retry
}

/// Calls the router without a socket, and prints the status.
async fn send_top_up(app: &Router) -> Result<(), BoxError> {
    let request = Request::post("/top-ups")
        .header("Idempotency-Key", "key-1")
        .header("Content-Type", "application/json")
        .extension(User { id: 1 })
        .body(Body::from("500"))?;
    let response = app.clone().oneshot(request).await?;

    let is_replay = response.headers().contains_key("x-idempotent-replay");
    let note = if is_replay { " (replay)" } else { "" };
    println!("client: gets {}{note}", response.status());
    Ok(())
}
