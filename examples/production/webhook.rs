//! Credits the deposits that the bank reports. The bank signs its events as
//! [Standard Webhooks](https://www.standardwebhooks.com) describes.

use std::num::NonZeroU32;

use axum::{
    body::Bytes,
    extract::{FromRequest, Request, State},
    http::StatusCode,
};
use idempotent_runtime::{Tx, idempotent};
use serde::Deserialize;
use sqlx::Postgres;
use standardwebhooks::Webhook;

use crate::{
    balance::{Amount, credit},
    database::query_failed,
};

#[idempotent(transaction, key = event.id, subject = "webhook:bank")]
pub(crate) async fn receive(
    State(endpoint): State<Endpoint>,
    mut tx: Tx<Postgres>,
    event: Event,
) -> Result<(), StatusCode> {
    let Payload::DepositSettled { data: deposit } = event.payload else {
        return Ok(());
    };
    // The bank also reports the deposits of other installations that share the account.
    let Some(amount) = deposit.amount_for(&endpoint.namespace) else {
        tracing::info!(deposit.id, "a deposit does not name this installation");
        return Ok(());
    };
    // Two events can report one deposit, and the library forgets an event after a week.
    let insert = sqlx::query("INSERT INTO deposits (id) VALUES ($1) ON CONFLICT DO NOTHING");
    let inserted = insert.bind(deposit.id).execute(&mut *tx).await;
    if inserted.map_err(query_failed)?.rows_affected() == 1 {
        credit(&mut tx, amount).await.map_err(query_failed)?;
    }
    Ok(())
}

#[derive(Clone)]
pub(crate) struct Endpoint {
    pub(crate) secret: Webhook,
    pub(crate) namespace: String,
}

pub(crate) struct Event {
    id: String,
    payload: Payload,
}

#[derive(Deserialize)]
#[serde(tag = "type")]
enum Payload {
    #[serde(rename = "deposit.settled")]
    DepositSettled { data: Deposit },
    #[serde(other)]
    Other,
}

#[derive(Deserialize)]
struct Deposit {
    id: String,
    cents: NonZeroU32,
    /// The namespace and the customer, such as `shop-eu/17`.
    reference: Option<String>,
}

impl Deposit {
    fn amount_for(&self, namespace: &str) -> Option<Amount> {
        let reference = self.reference.as_ref()?.strip_prefix(namespace)?;
        Some(Amount {
            customer: reference.strip_prefix('/')?.parse().ok()?,
            cents: self.cents,
        })
    }
}

impl FromRequest<Endpoint> for Event {
    type Rejection = StatusCode;

    async fn from_request(request: Request, endpoint: &Endpoint) -> Result<Self, StatusCode> {
        let headers = request.headers().clone();
        let body = Bytes::from_request(request, &()).await;
        let body = body.map_err(|rejection| rejection.status())?;
        endpoint.secret.verify(&body, &headers).map_err(|error| {
            tracing::warn!(%error, "a webhook is rejected: check `WEBHOOK_SECRET`");
            StatusCode::UNAUTHORIZED
        })?;
        // The signature covers this header. `data.id` is the same for "pending" and "settled".
        let id = headers.get("webhook-id").and_then(|id| id.to_str().ok());
        let id = id.ok_or(StatusCode::BAD_REQUEST)?.to_owned();
        let Ok(payload) = serde_json::from_slice(&body) else {
            tracing::error!(id, "an event of the bank is unreadable");
            return Err(StatusCode::BAD_REQUEST);
        };
        Ok(Self { id, payload })
    }
}
