//! An order publishes an event through an outbox, and two consumers handle it:
//! `cargo run -p outbox`.
//!
//! Shipping fails the first time, so the event is delivered again, to both consumers. Billing finds
//! the event in its inbox, and writes no second invoice.
//!
//! If you run the program again, all its responses are replays. Delete the files `outbox.db*` to
//! begin anew.

#![expect(clippy::print_stdout, reason = "the example prints what happens")]

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use axum::{
    BoxError, Extension, Router,
    body::{Body, to_bytes},
    extract::State,
    http::{Request, StatusCode},
    routing::post,
};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, SqliteStore, Subject, Tx, idempotent,
    messages::{
        Consumer, Delivery, Event, Failure, InProcessBus, Inbox, MessageBusSettings, Outbox,
        Outcome, Relay,
    },
};
use serde::{Deserialize, Serialize};
use sqlx::{Sqlite, SqlitePool};
use tower::ServiceExt;

const SCHEMA: &str = "
    PRAGMA journal_mode = WAL;
    CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, item TEXT NOT NULL);
    CREATE TABLE IF NOT EXISTS invoices (order_id INTEGER NOT NULL);
    CREATE TABLE IF NOT EXISTS shipments (order_id INTEGER NOT NULL)";

/// Makes the first shipment fail.
static SHIPPING_IS_DOWN: AtomicBool = AtomicBool::new(true);

#[derive(Serialize, Deserialize)]
struct OrderPlaced {
    order: i64,
}

impl Event for OrderPlaced {
    const TYPE: &str = "order.placed";
}

/// The order, its event and the response commit together, so every order has exactly one event.
#[idempotent(transaction, required)]
async fn create_order(
    State(outbox): State<Outbox<Sqlite>>,
    mut tx: Tx<Sqlite>,
    item: String,
) -> Result<(StatusCode, String), StatusCode> {
    let order = sqlx::query_scalar("INSERT INTO orders (item) VALUES ($1) RETURNING id")
        .bind(&item)
        .fetch_one(&mut *tx)
        .await
        .map_err(internal_error)?;
    // This only writes a row. The relay delivers the event after the commit.
    outbox
        .publish(&mut tx, &OrderPlaced { order })
        .await
        .map_err(internal_error)?;
    Ok((StatusCode::CREATED, format!("order {order}: {item}")))
}

/// The status 500 rolls the transaction back.
fn internal_error(error: impl std::error::Error) -> StatusCode {
    tracing::error!(%error, "the order cannot be stored");
    StatusCode::INTERNAL_SERVER_ERROR
}

/// The invoice commits together with the id of the message, which the inbox has written to `tx`.
/// Only the writes through `tx` happen once: a call to another service could be repeated.
async fn write_invoice(placed: Delivery<OrderPlaced>, mut tx: Tx<Sqlite>) -> Outcome {
    sqlx::query("INSERT INTO invoices (order_id) VALUES ($1)")
        .bind(placed.order)
        .execute(&mut *tx)
        .await?;
    println!("billing: writes the invoice for order {}", placed.order);
    Ok(())
}

async fn plan_shipment(placed: Delivery<OrderPlaced>, mut tx: Tx<Sqlite>) -> Outcome {
    if SHIPPING_IS_DOWN.swap(false, Ordering::Relaxed) {
        println!("shipping: fails, so the event is delivered again");
        return Err(Failure::temporary("shipping is down"));
    }
    sqlx::query("INSERT INTO shipments (order_id) VALUES ($1)")
        .bind(placed.order)
        .execute(&mut *tx)
        .await?;
    println!("shipping: plans the shipment of order {}", placed.order);
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .init();
    // The store, the outbox and the inbox must be in the same database as the rows that they
    // commit with.
    let pool = SqlitePool::connect("sqlite://outbox.db?mode=rwc").await?;
    sqlx::raw_sql(SCHEMA).execute(&pool).await?;
    SqliteStore::migrate(&pool).await?;
    Outbox::migrate(&pool).await?;
    Inbox::migrate(&pool).await?;

    // Never rename a consumer, because under a new name its inbox knows no earlier message.
    let billing = consumer(&pool, "billing").await?.on(write_invoice);
    let shipping = consumer(&pool, "shipping").await?.on(plan_shipment);
    // This bus calls the consumers directly, so the program needs no broker.
    let bus = InProcessBus::new()
        .try_subscribe(billing)?
        .try_subscribe(shipping)?;

    let outbox = Outbox::new(pool.clone(), "outbox-example").await?;
    let store = SqliteStore::new(pool, "outbox-example").await?;
    let runtime = IdempotencyRuntime::builder(Caller::subject())
        .store(store)
        .build()?;
    let app = Router::new().route("/orders", post(create_order));
    // A service passes its router to `runtime.serve_router` instead.
    let app = app.with_state(outbox.clone()).layer(Extension(runtime));

    order_tea(&app).await?;
    order_tea(&app).await?; // a retry, which publishes no second event

    // A service spawns the relay at start-up instead, and stops it after its server has stopped.
    Relay::new(&outbox, bus).run(until_empty(&outbox)).await;
    Ok(())
}

async fn consumer(pool: &SqlitePool, name: &str) -> Result<Consumer<Sqlite>, BoxError> {
    let inbox = Inbox::new(pool.clone(), name).await?;
    Ok(Consumer::new(inbox, MessageBusSettings::default())?)
}

/// Calls the router without a socket, and prints the response.
async fn order_tea(app: &Router) -> Result<(), BoxError> {
    let request = Request::post("/orders")
        // In a service, your authentication inserts the id of the user whom it has verified.
        .extension(Subject::new(7))
        .header("Idempotency-Key", "key-1")
        .body(Body::from("tea"))?;
    let (head, body) = app.clone().oneshot(request).await?.into_parts();

    let body = String::from_utf8(to_bytes(body, usize::MAX).await?.into())?;
    let is_replay = head.headers.contains_key("x-idempotent-replay");
    let note = if is_replay { " (replay)" } else { "" };
    println!("client: {}, {body}{note}", head.status);
    Ok(())
}

/// Waits until the relay has delivered all events.
async fn until_empty(outbox: &Outbox<Sqlite>) {
    while !outbox.stats().await.is_ok_and(|stats| stats.backlog == 0) {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
