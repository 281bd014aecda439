//! A payment in three steps. If the process dies between two of them, a retry goes on where it was.

use std::{io, time::Duration};

use axum::Json;
use idempotent_runtime::{IdempotencyContext, StepError, idempotent};

/// Each step sends its `key` to the other service. Only this key keeps the service from doing the
/// work twice, if the process dies while the step runs.
///
/// # Errors
///
/// A step has failed. The same request can be sent again, except after a timeout of the provider.
#[idempotent(required)]
pub(crate) async fn pay(
    context: IdempotencyContext,
    Json(amount): Json<u64>,
) -> Result<String, StepError<io::Error>> {
    let charge = context.step("charge", |key| call("provider", key, amount));
    // After a timeout nobody knows whether the provider has charged.
    let charge = charge
        .unknown_if(|error| error.kind() == io::ErrorKind::TimedOut)
        .await?;
    let receipt = context
        .step("receipt", |key| call("mail", key, amount))
        .await?;
    context
        .step("books", |key| call("accounting", key, amount))
        .await?;
    Ok(format!("{charge}, {receipt}\n"))
}

/// Stands for a request to another service with the header `Idempotency-Key: key`.
async fn call(service: &str, key: String, amount: u64) -> io::Result<String> {
    println!("{service}: {amount} with the key {key}");
    tokio::time::sleep(Duration::from_millis(500)).await;
    Ok(format!("{service} has done {amount}"))
}
