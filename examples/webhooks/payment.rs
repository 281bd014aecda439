//! A payment in three steps. If the process dies, a retry continues where it stopped.

use std::{io, time::Duration};

use axum::{Json, http::StatusCode};
use idempotent_runtime::{StepError, Steps, idempotent};
use serde::{Deserialize, Serialize};

/// A declined card is an answer of the provider, not an error.
#[derive(Serialize, Deserialize)]
enum Charge {
    Paid(String),
    Declined,
}

/// Each step sends its `key` to the other service. After a timeout or a crash the step runs again,
/// and only this key prevents a second effect.
///
/// # Errors
///
/// A step has failed. The client retries with the same idempotency key.
#[idempotent]
pub(crate) async fn pay(
    mut steps: Steps,
    Json(amount): Json<u64>,
) -> Result<StatusCode, StepError> {
    let charged = steps
        .call("charge", &amount, |key| charge(key, amount))
        .await?;
    let Charge::Paid(id) = charged else {
        return Ok(StatusCode::PAYMENT_REQUIRED);
    };
    steps
        .call("books", &id, |key| post("accounting", key, &id))
        .await?;
    steps
        .call("receipt", &id, |key| post("mail", key, &id))
        .await?;
    Ok(StatusCode::OK)
}

/// Simulates a provider that declines large amounts.
async fn charge(key: String, amount: u64) -> io::Result<Charge> {
    post("provider", key, &amount.to_string()).await?;
    if amount > 1000 {
        return Ok(Charge::Declined);
    }
    Ok(Charge::Paid("ch_1".to_owned()))
}

/// Simulates a request to another service with the header `Idempotency-Key: key`.
async fn post(service: &str, key: String, body: &str) -> io::Result<()> {
    println!("{service}: {body} with the key {key}");
    tokio::time::sleep(Duration::from_millis(500)).await;
    Ok(())
}
