//! Refunds a payment. Here `Ok` means that Stripe has accepted the refund, and a refusal is an error.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};

use super::{Stripe, error::StripeError};

/// The code of the error for a second full refund.
const ALREADY_REFUNDED: &str = "charge_already_refunded";

#[derive(Serialize)]
struct NewRefund<'a> {
    payment_intent: &'a str,
    amount: Option<i64>,
    /// After a 500, this finds the refund.
    #[serde(rename = "metadata[key]")]
    key: Option<&'a str>,
}

#[derive(Deserialize)]
struct Refund {
    id: String,
    status: String,
    metadata: HashMap<String, String>,
}

impl Refund {
    /// The refund of a debit is pending for days.
    fn ensure_accepted(self) -> Result<(), StripeError> {
        match self.status.as_str() {
            "succeeded" | "pending" => Ok(()),
            _ => Err(StripeError::RefundFailed(self.id)),
        }
    }
}

#[derive(Deserialize)]
struct List {
    data: Vec<Refund>,
}

impl Stripe {
    /// After a 500 without a refund, this returns the 500 until the refund appears.
    pub(crate) async fn refund_part(
        &self,
        key: String,
        intent: &str,
        cents: i64,
    ) -> Result<(), StripeError> {
        self.refund(Some(&key), intent, Some(cents)).await
    }

    /// After a 500 without a refund, this sends the refund again without the key. That is safe only
    /// for a full refund, because Stripe refuses a second one.
    pub(crate) async fn refund_in_full(
        &self,
        key: String,
        intent: &str,
    ) -> Result<(), StripeError> {
        let refund = |key| async move {
            match self.refund(key, intent, None).await {
                Err(error) if error.has_code(ALREADY_REFUNDED) => Ok(()),
                result => result,
            }
        };
        match refund(Some(key.as_str())).await {
            // If this fails too, the 500 stays the error, because its effect is still unknown.
            Err(error) if error.status() == Some(500) => refund(None).await.or(Err(error)),
            result => result,
        }
    }

    async fn refund(
        &self,
        key: Option<&str>,
        payment_intent: &str,
        amount: Option<i64>,
    ) -> Result<(), StripeError> {
        let new = NewRefund {
            payment_intent,
            amount,
            key,
        };
        let refund = match (self.send(self.post("refunds", key).form(&new)).await, key) {
            // A missing refund proves nothing, because it can still appear.
            (Err(error), Some(key)) if error.status() == Some(500) => {
                self.find_refund(payment_intent, key).await.ok_or(error)?
            }
            (result, _) => result?,
        };
        refund.ensure_accepted()
    }

    /// Drops the error of the search: its 429 must not say that the refund had no effect.
    async fn find_refund(&self, intent: &str, key: &str) -> Option<Refund> {
        let query = [("payment_intent", intent), ("limit", "100")];
        let list: List = self.send(self.get("refunds").query(&query)).await.ok()?;
        let has_key = |refund: &Refund| refund.metadata.get("key").is_some_and(|own| own == key);
        list.data.into_iter().find(has_key)
    }
}
