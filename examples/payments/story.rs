//! Six customers pay, and the provider fails in a different way for most of them.

use std::time::Duration;

use axum::{
    BoxError,
    body::{Body, to_bytes},
    http::Request,
};
use idempotent_runtime::{Subject, operator::JournalFilter};
use serde_json::Value;
use tokio::{time::sleep, try_join};
use tower::ServiceExt as _;

use crate::{
    CALL_TIMEOUT,
    provider::KEY_LIFETIME,
    reconciliation,
    shop::{self, CartId, Shop},
    stand_in::{Fault, SharedLedger},
};

const CUSTOMERS: [(&str, Option<Fault>); 6] = [
    ("Ada", None),
    ("Ben", Some(Fault::Decline)),
    ("Cleo", Some(Fault::LoseResponse)),
    ("Dan", Some(Fault::LoseResponse)),
    ("Eve", Some(Fault::LoseRequest)),
    ("Finn", Some(Fault::LoseResponse)),
];

/// Leaves the payments of Dan, Eve and Finn in doubt.
pub(crate) async fn make_payments(shop: &Shop, ledger: &SharedLedger) -> Result<(), BoxError> {
    for (customer, fault) in CUSTOMERS {
        sqlx::query("INSERT INTO carts (customer, total) VALUES ($1, 500)")
            .bind(customer)
            .execute(&shop.pool)
            .await?;
        if let Some(fault) = fault {
            ledger.lock().await.faults.insert(customer.into(), fault);
        }
    }

    println!("Ada pays, and Ben's card is declined. Both send their request twice.");
    for customer in ["Ada", "Ada", "Ben", "Ben"] {
        pay(shop, customer).await?;
    }

    println!("\nThe provider times out four times. The shop cannot know who was charged.");
    try_join!(
        pay(shop, "Cleo"),
        pay(shop, "Dan"),
        pay(shop, "Eve"),
        pay(shop, "Finn")
    )?;

    println!("\nCleo retries at once. The provider knows the key, and returns the first charge.");
    pay(shop, "Cleo").await
}

pub(crate) async fn reconcile(shop: &Shop, ledger: &SharedLedger) -> Result<(), BoxError> {
    println!("\nDan retries after the provider has forgotten the key. A call could charge twice.");
    sleep(KEY_LIFETIME.saturating_sub(CALL_TIMEOUT)).await;
    pay(shop, "Dan").await?;

    println!("\nThe reconciliation job asks the provider. Then Dan and Eve retry.");
    reconciliation::run(shop, Duration::from_hours(72)).await?;
    pay(shop, "Dan").await?;
    pay(shop, "Eve").await?;

    println!("\nFinn stays away, so the job cancels his payment. His retry comes too late.");
    reconciliation::run(shop, Duration::ZERO).await?;
    pay(shop, "Finn").await?;

    shop.runtime.drain(Duration::from_secs(30)).await?;
    compare_books(shop, ledger).await
}

/// Sends the customer's request, always with the same key, and prints the response.
async fn pay(shop: &Shop, customer: &str) -> Result<(), BoxError> {
    let cart: CartId = sqlx::query_scalar("SELECT id FROM carts WHERE customer = $1")
        .bind(customer)
        .fetch_one(&shop.pool)
        .await?;
    let request = Request::post("/payments")
        .header("Idempotency-Key", format!("purchase-{cart}"))
        .header("Content-Type", "application/json")
        // In a service, the authentication middleware inserts the subject.
        .extension(Subject::new(customer))
        .body(Body::from(cart.to_string()))?;
    let response = shop::router(shop.clone()).oneshot(request).await?;

    let (parts, body) = response.into_parts();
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

async fn compare_books(shop: &Shop, ledger: &SharedLedger) -> Result<(), BoxError> {
    println!("\nThe books of the provider and of the shop:");
    for (customer, _) in CUSTOMERS {
        let paid = ledger.lock().await.paid_by(customer);
        let goods: i64 = sqlx::query_scalar(
            "SELECT coalesce(sum(total), 0) FROM orders WHERE customer = $1 AND charge_id IS NOT NULL",
        )
        .bind(customer)
        .fetch_one(&shop.pool)
        .await?;
        println!("  {customer:<5} paid {paid}, and gets goods for {goods}");
        if paid != goods {
            return Err(format!("the books differ for {customer}").into());
        }
    }
    let open = shop.runtime.journals(&JournalFilter::new()).await?.journals;
    if !open.is_empty() {
        return Err(format!("{} journals are still open", open.len()).into());
    }
    println!("The books agree, and no journal is open.");
    Ok(())
}
