//! Refunds a payment. A refusal of Stripe is an error.

use std::{collections::HashMap, time::Duration};

use axum::http::Method;
use idempotent_runtime::BoxError;
use serde::{Deserialize, Serialize};

use super::{Request, Stripe, error::StripeError};

/// A refund that is pending for longer counts as stuck.
pub(crate) const MAX_REFUND_TIME: Duration = Duration::from_hours(21 * 24);

/// The code of the error for a second full refund.
const ALREADY_REFUNDED: &str = "charge_already_refunded";

/// The names and aliases are all statuses of the pinned API version. Any other status is an error.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RefundStatus {
    /// The refund of a debit is pending for days, and can still fail. With `requires_action`,
    /// Stripe waits for the customer.
    #[serde(alias = "requires_action")]
    Pending,
    Succeeded,
    #[serde(alias = "canceled")]
    Failed,
}

#[derive(Deserialize)]
struct Refund {
    amount: i64,
    status: Option<RefundStatus>,
    metadata: Option<HashMap<String, String>>,
}

impl Refund {
    /// A refund without a status may still succeed, so it counts as pending.
    fn status(&self) -> RefundStatus {
        self.status.unwrap_or(RefundStatus::Pending)
    }

    fn key(&self) -> Option<&str> {
        self.metadata.as_ref()?.get("key").map(String::as_str)
    }

    fn is_accepted(&self) -> bool {
        self.status() != RefundStatus::Failed
    }
}

#[derive(Deserialize)]
struct List {
    data: Vec<Refund>,
}

// In both refunds, a 5xx stays the error if a later request gets a 429. That 429 must not say that
// the refund had no effect.
impl Stripe {
    /// Returns `None` if the refund has succeeded, and otherwise the key for `check_partial_refund`.
    /// After a 5xx without a refund, this returns the 5xx until the refund appears.
    pub(crate) async fn refund_part(
        &self,
        key: String,
        intent: &str,
        cents: i64,
    ) -> Result<Option<String>, StripeError> {
        let request = new_refund(intent, &key).parameter("amount", cents.to_string());
        let refund = match self.send(request.key(&key)).await {
            // A missing refund proves nothing, because it can still appear.
            Err(error) if error.is_server_error() => match self.find_refund(intent, &key).await {
                Ok(Some(refund)) => refund,
                _ => return Err(error),
            },
            result => result?,
        };
        Ok((refund.status() != RefundStatus::Succeeded).then_some(key))
    }

    /// Returns `Some` once the refund with this key has succeeded, and an error if it needs a
    /// person. No other refund counts, because it may have another reason.
    pub(crate) async fn check_partial_refund(
        &self,
        intent: &str,
        key: &str,
        is_late: bool,
    ) -> Result<Option<()>, BoxError> {
        let refund = self.find_refund(intent, key).await?;
        match refund.ok_or("the refund is missing: ask Stripe")?.status() {
            RefundStatus::Succeeded => Ok(Some(())),
            RefundStatus::Failed => {
                Err("the refund has failed: refund by hand, and end this wait".into())
            }
            RefundStatus::Pending if is_late => Err("the refund is overdue: ask Stripe".into()),
            RefundStatus::Pending => Ok(None),
        }
    }

    /// After a 5xx without a refund, this sends the refund again without the key. That is safe only
    /// for a full refund, because Stripe refuses a second one.
    pub(crate) async fn refund_in_full(
        &self,
        key: String,
        intent: &str,
    ) -> Result<RefundStatus, StripeError> {
        let refund = match self.send(new_refund(intent, &key).key(&key)).await {
            Err(error) if error.is_server_error() => match self.find_refund(intent, &key).await {
                // This also finds a refund that has failed, so that no attempt creates another one.
                Ok(Some(refund)) => Ok(refund),
                Ok(None) => match self.send(new_refund(intent, &key)).await {
                    Err(second) if second.had_no_effect() => Err(error),
                    second => second,
                },
                Err(_) => Err(error),
            },
            first => first,
        };
        match refund {
            // The earlier refund may not have succeeded yet.
            Err(error) if error.has_code(ALREADY_REFUNDED) => Ok(RefundStatus::Pending),
            refund => Ok(refund?.status()),
        }
    }

    /// Returns `Some` once all `cents` have gone back, and an error if that needs a person. This
    /// also counts the refunds that a person has made in Stripe's Dashboard.
    pub(crate) async fn check_full_refund(
        &self,
        intent: &str,
        cents: i64,
        is_late: bool,
    ) -> Result<Option<()>, BoxError> {
        let refunds = self.list_refunds(intent).await?;
        let total = |status| -> i64 {
            let matching = refunds.iter().filter(|refund| refund.status() == status);
            matching.map(|refund| refund.amount).sum()
        };
        let owed = cents - total(RefundStatus::Succeeded);
        if owed <= 0 {
            Ok(Some(()))
        } else if total(RefundStatus::Pending) < owed {
            Err("the refund has failed: refund by hand".into())
        } else if is_late {
            Err("the refund is overdue: ask Stripe".into())
        } else {
            Ok(None)
        }
    }

    /// Prefers an accepted refund to one that has failed.
    async fn find_refund(&self, intent: &str, key: &str) -> Result<Option<Refund>, StripeError> {
        let has_key = |refund: &Refund| refund.key() == Some(key);
        let own = self.list_refunds(intent).await?.into_iter().filter(has_key);
        Ok(own.max_by_key(Refund::is_accepted))
    }

    async fn list_refunds(&self, intent: &str) -> Result<Vec<Refund>, StripeError> {
        let request = Request::new(Method::GET, "refunds")
            .parameter("payment_intent", intent)
            .parameter("limit", "100");
        Ok(self.send::<List>(request).await?.data)
    }
}

/// The key in the metadata finds the refund later.
fn new_refund(intent: &str, key: &str) -> Request {
    Request::new(Method::POST, "refunds")
        .parameter("payment_intent", intent)
        .parameter("metadata[key]", key)
}
