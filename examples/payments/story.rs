//! Customers pay, and something else goes wrong for each of them.

use std::time::Duration;

use axum::{
    body::{Body, to_bytes},
    http::Request,
};
use idempotent_runtime::{BoxError, Subject, operator::JournalFilter};
use serde_json::{Value, json};
use sqlx::{query, query_scalar};
use tokio::{process::Command, time::sleep};
use tower::ServiceExt as _;

use crate::{
    checkout,
    replica::Replica,
    stand_in::{Fault, SharedLedger},
};

const CUSTOMERS: [(&str, Option<Fault>); 6] = [
    ("Ada", None),
    ("Ben", Some(Fault::DeclineCard)),
    ("Cleo", Some(Fault::LoseChargeResponse)),
    ("Dan", Some(Fault::RejectShipment)),
    ("Eve", Some(Fault::HangAfterCharge)),
    ("Finn", Some(Fault::LoseShipmentResponse)),
];
const PRICE: i64 = 250;
const QUANTITY: i64 = 2;
const STOCK: i64 = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) async fn tell(
    replica: &Replica,
    ledger: &SharedLedger,
    mut second_replica: Command,
) -> Result<(), BoxError> {
    fill_carts(replica, ledger).await?;

    println!("Ada pays, and retries. Then she tries to buy the same cart with a second key.");
    for key in ["first", "first", "second"] {
        pay(replica, "Ada", key).await?;
    }

    println!("\nBen's card is declined. Dan's order cannot be shipped, so he gets a refund.");
    pay(replica, "Ben", "first").await?;
    pay(replica, "Dan", "first").await?;

    println!("\nThe provider charges Cleo, but its response is lost. She closes the page.");
    pay(replica, "Cleo", "first").await?;
    wait_for_worker(replica, "Cleo").await?;

    println!("\nEve pays at a second replica. It is killed as soon as the provider has charged.");
    let mut process = second_replica.kill_on_drop(true).spawn()?;
    while ledger.lock().await.paid_by("Eve") == 0 {
        if let Some(status) = process.try_wait()? {
            return Err(format!("the second replica has ended too early: {status}").into());
        }
        sleep(POLL_INTERVAL).await;
    }
    process.start_kill()?;
    println!("  the replica has died: {}", process.wait().await?);
    wait_for_worker(replica, "Eve").await?;

    println!("\nEve comes back later, and retries.");
    pay(replica, "Eve", "first").await?;
    compare_books(replica, ledger).await
}

async fn fill_carts(replica: &Replica, ledger: &SharedLedger) -> Result<(), BoxError> {
    query("INSERT INTO products VALUES ('tea', $1, $2)")
        .bind(PRICE)
        .bind(STOCK)
        .execute(&replica.pool)
        .await?;
    for (customer, fault) in CUSTOMERS {
        query("INSERT INTO carts (customer, item, quantity) VALUES ($1, 'tea', $2)")
            .bind(customer)
            .bind(QUANTITY)
            .execute(&replica.pool)
            .await?;
        if let Some(fault) = fault {
            ledger.lock().await.faults.insert(customer.into(), fault);
        }
    }
    Ok(())
}

/// Sends the customer's request, and prints the response.
pub(crate) async fn pay(replica: &Replica, customer: &str, key: &str) -> Result<(), BoxError> {
    let cart: i64 = query_scalar("SELECT id FROM carts WHERE customer = $1")
        .bind(customer)
        .fetch_one(&replica.pool)
        .await?;
    let form = json!({ "cart": cart, "total": PRICE * QUANTITY });
    let request = Request::post("/checkout")
        .header("Idempotency-Key", key)
        .header("Content-Type", "application/json")
        // In a service, the authentication middleware inserts the subject.
        .extension(Subject::new(customer))
        .body(Body::from(form.to_string()))?;
    let app = checkout::router(replica.runtime.clone());
    let (parts, body) = app.oneshot(request).await?.into_parts();

    let body = to_bytes(body, usize::MAX).await?;
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    let note = match body.get("type").and_then(Value::as_str) {
        Some(problem) => format!(" ({problem})"),
        None if parts.headers.contains_key("x-idempotent-replay") => " (replay)".to_owned(),
        None => String::new(),
    };
    println!("  {customer:<5} {}{note}", parts.status);
    Ok(())
}

/// Only watches, until the customer has no open journal.
async fn wait_for_worker(replica: &Replica, customer: &str) -> Result<(), BoxError> {
    let filter = JournalFilter::new().subject(customer);
    while !replica.runtime.journals(&filter).await?.journals.is_empty() {
        sleep(POLL_INTERVAL).await;
    }
    let state: String = query_scalar("SELECT state FROM orders WHERE customer = $1")
        .bind(customer)
        .fetch_one(&replica.pool)
        .await?;
    println!("  the worker has finished the order of {customer}: {state}");
    Ok(())
}

async fn compare_books(replica: &Replica, ledger: &SharedLedger) -> Result<(), BoxError> {
    println!("\nThe books of the provider and of the warehouse:");
    let mut items: i64 = query_scalar("SELECT stock FROM products")
        .fetch_one(&replica.pool)
        .await?;
    let ledger = ledger.lock().await;
    for (customer, _) in CUSTOMERS {
        let (paid, shipped) = (ledger.paid_by(customer), ledger.shipped_to(customer));
        let goods = shipped * PRICE;
        println!("  {customer:<5} paid {paid}, and gets goods for {goods}");
        if paid != goods {
            return Err(format!("the books differ for {customer}").into());
        }
        items += shipped;
    }
    if items != STOCK {
        return Err(format!("{items} of {STOCK} items are in stock or shipped").into());
    }
    println!("The books agree, and no stock stays reserved.");
    Ok(())
}
