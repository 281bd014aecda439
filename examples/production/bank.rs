//! What the bank's answers mean. Like most banks, this one accepts a transfer with a 202, and pays
//! or fails it later.

use std::time::Duration;

use idempotent_runtime::{BoxError, workflow::CallSafety};
use serde::Deserialize;
use serde_json::json;

use crate::{
    balance::Amount,
    provider::{Provider, has_status},
};

/// The bank remembers a key for 24 hours. One hour is a margin for clocks that differ.
pub(crate) const SAFETY: CallSafety = CallSafety::KeyValidFor(Duration::from_hours(23));

pub(crate) struct Bank(pub(crate) Provider);

#[derive(Deserialize)]
struct Transfer {
    id: String,
    status: String,
}

impl Bank {
    /// Returns the id of the transfer, or `None` if the bank has made none. A 2xx is not "paid".
    pub(crate) async fn send(
        &self,
        key: String,
        amount: Amount,
    ) -> reqwest::Result<Option<String>> {
        // An operator finds the transfer by this reference.
        let body = json!({ "customer": amount.customer, "cents": amount.cents, "reference": key });
        match self.0.post(&key, body).await {
            Ok(response) => Ok(Some(response.json::<Transfer>().await?.id)),
            // The bank stores a 402 under the key, so this answer also holds for all earlier tries.
            Err(error) if has_status(&error, &[402]) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns whether the transfer was paid, or `None` while it is pending.
    pub(crate) async fn is_paid(&self, id: &str, is_late: bool) -> Result<Option<bool>, BoxError> {
        let transfer: Transfer = self.0.get(id).await?.json().await?;
        match transfer.status.as_str() {
            "paid" => Ok(Some(true)),
            "refused" | "failed" => Ok(Some(false)),
            "received" | "pending" if !is_late => Ok(None),
            // The status is unknown or overdue. After an hour of errors, an alert fires.
            status => Err(format!("the transfer has the status {status:?}: ask the bank").into()),
        }
    }
}

/// The bank has done nothing, and will never accept this transfer.
pub(crate) fn is_invalid(error: &reqwest::Error) -> bool {
    has_status(error, &[400, 404, 422])
}

/// The bank has done nothing, and may accept the transfer later.
pub(crate) fn is_not_processed(error: &reqwest::Error) -> bool {
    error.is_connect() || has_status(error, &[401, 403, 429])
}
