//! A checkout that finishes without its client, and charges once: `cargo run -p card-payment`.
//!
//! Read `checkout.rs` first. Its provider accepts or declines a card within the call. If a payment
//! can end later, as on a hosted page or with 3-D Secure, see the examples `hosted-checkout`
//! and `stripe-shop`.

#![expect(clippy::print_stdout, reason = "the example prints what happens")]

mod checkout;
mod services;
mod fake;
#[cfg(test)]
mod tests;

use std::{io, time::Duration};

use axum::{
    Router,
    body::{Body, to_bytes},
    http::{Request, StatusCode},
    routing::post,
};
use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, Settings, SqliteStore, operator::JournalFilter,
};
use tokio::time::sleep;
use tower::ServiceExt;

use self::{
    checkout::{Checkout, User},
    fake::{FakeApi, Fault},
    services::Services,
};

const SCHEMA: &str = "
    CREATE TABLE orders (
        id INTEGER PRIMARY KEY,
        customer INTEGER NOT NULL,
        cents INTEGER NOT NULL,
        state TEXT NOT NULL DEFAULT 'open'
    );
    INSERT INTO orders (id, customer, cents) VALUES (1, 1, 500), (2, 1, 900);";

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    // The library logs each failed attempt.
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let api = FakeApi::default();
    let (app, runtime) = build_app(api.clone()).await?;
    runtime.install()?;

    println!("Order 1: the provider's reply is lost");
    api.set_faults("/charges", [Fault::LoseReply]).await;
    pay_and_leave(&app, &runtime, 1).await?;

    println!("Order 2: the provider answers 500, and the warehouse is down, busy and sold out");
    let server_error = Fault::StoreAfterEffect(StatusCode::INTERNAL_SERVER_ERROR);
    api.set_faults("/charges", [server_error]).await;
    let busy = Fault::Reject(StatusCode::TOO_MANY_REQUESTS);
    let sold_out = Fault::Store(StatusCode::GONE);
    api.set_faults("/shipments", [Fault::RefuseConnection, busy, sold_out])
        .await;
    pay_and_leave(&app, &runtime, 2).await?;

    // On shutdown, this lets running calls store their results.
    Ok(runtime.drain(Duration::from_secs(40)).await?)
}

/// `steps.transaction` needs the store in the same database as your tables.
async fn open_database() -> Result<SqliteStore, BoxError> {
    // A real payment must survive a restart: use a file (`sqlite://app.db?mode=rwc`) or PostgreSQL.
    // Read the namespace from your configuration, because the provider's keys are derived from it.
    let store = SqliteStore::connect("sqlite::memory:", "workflow-example").await?;
    sqlx::raw_sql(SCHEMA).execute(store.pool()).await?;
    Ok(store)
}

async fn build_app(api: FakeApi) -> Result<(Router, IdempotencyRuntime), BoxError> {
    let store = open_database().await?;
    let pool = store.pool().clone();
    // These short times only make the demo fast. Keep the defaults in a real service.
    let settings = Settings::default().workflows(|workflows| {
        workflows
            .worker_interval(Duration::from_millis(100))
            .max_backoff(Duration::from_millis(200))
    });
    let runtime = IdempotencyRuntime::builder(Caller::subject())
        .settings(settings)
        .store(store)
        // This also starts the worker, which continues the workflows that have no client.
        .workflow::<Checkout>(Services::new(api))
        .build()?;
    let app = Router::new()
        .route("/orders/{id}/payment", post(checkout::pay))
        .with_state(pool);
    Ok((app, runtime))
}

/// Plays a customer who gets an error, closes the page, and retries much later.
async fn pay_and_leave(
    app: &Router,
    runtime: &IdempotencyRuntime,
    order: i64,
) -> Result<(), BoxError> {
    let key = format!("key-{order}");
    let (status, _) = send_payment(app, order, &key).await?;
    println!("  client: gets {status}, and leaves");

    while runtime.operator().count(&JournalFilter::new()).await? > 0 {
        sleep(Duration::from_millis(50)).await;
    }
    let (status, body) = send_payment(app, order, &key).await?;
    println!("  client: retries, and gets {status} {body}");
    Ok(())
}

/// Calls the router without a socket.
async fn send_payment(
    app: &Router,
    order: i64,
    key: &str,
) -> Result<(StatusCode, String), BoxError> {
    let request = Request::post(format!("/orders/{order}/payment"))
        .header("Idempotency-Key", key)
        .header("Content-Type", "application/json")
        .extension(User { id: 1 })
        .body(Body::from(r#"{"card_token":"tok_1"}"#))?;
    let response = app.clone().oneshot(request).await?;
    let status = response.status();
    let body = to_bytes(response.into_body(), usize::MAX).await?;
    Ok((status, String::from_utf8(body.to_vec())?))
}
