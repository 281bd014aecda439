//! A payment as a workflow. After an error or a crash, the library continues it where it stopped.
//! Register it with `builder.workflow::<Payment>(())`, on a store that survives a restart.

use std::{io, time::Duration};

use axum::{Json, http::StatusCode};
use idempotent_runtime::{BoxError, KeyLifetime, Steps, Workflow, idempotent};
use serde::{Deserialize, Serialize};

/// How long the other services remember a key. Look this up in the documentation of each.
const KEYS: KeyLifetime = KeyLifetime::AtLeast(Duration::from_hours(24));

#[idempotent(workflow)]
pub(crate) async fn pay(Json(amount): Json<u64>) -> Payment {
    Payment { amount }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Payment {
    amount: u64,
}

/// A declined card is an answer of the provider, not an error.
#[derive(Serialize, Deserialize)]
enum Charge {
    Paid(String),
    Declined,
}

impl Workflow for Payment {
    const NAME: &str = "payment";
    type State = ();
    type Response = StatusCode;

    /// Each step sends its `key` to the other service. After a timeout or a crash the step runs
    /// again, and only this key prevents a second effect.
    async fn run(self, (): &(), steps: &mut Steps) -> Result<StatusCode, BoxError> {
        let charged = steps
            .call("charge", &self.amount, KEYS, |key| charge(key, self.amount))
            .await?;
        let Charge::Paid(id) = charged else {
            return Ok(StatusCode::PAYMENT_REQUIRED);
        };
        steps
            .call("books", &id, KEYS, |key| post("accounting", key, &id))
            .await?;
        steps
            .call("receipt", &id, KEYS, |key| post("mail", key, &id))
            .await?;
        Ok(StatusCode::OK)
    }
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
