//! The client of Stripe's API. Each answer other than a 2xx is an error, and never a result.
//! The request log in Stripe's Dashboard has its reason.

use std::time::{Duration, UNIX_EPOCH};

use hmac::{Hmac, KeyInit, Mac};
use idempotent_runtime::{BoxError, workflow::PaymentStatus};
use reqwest::{Client, RequestBuilder, header::HeaderMap};
use serde::{
    Deserialize, Serialize,
    de::{DeserializeOwned, IgnoredAny},
};
use sha2::Sha256;

/// Without this header, a setting of the account decides the format of the answers.
const API_VERSION: &str = "2025-03-31.basil";

/// A debit can take 14 business days. A payment that is processing for longer counts as stuck.
const MAX_PROCESSING_TIME: Duration = Duration::from_hours(21 * 24);

/// How far the signed time of a webhook may be from the current time.
const MAX_SIGNATURE_AGE: Duration = Duration::from_mins(5);

#[derive(Clone)]
pub(crate) struct Stripe {
    pub(crate) client: Client,
    pub(crate) url: String,
    pub(crate) secret_key: String,
    pub(crate) webhook_secret: String,
    /// Your page to which Stripe sends the customer. A visit there does not prove a payment.
    pub(crate) success_url: String,
}

/// A new Checkout Session.
#[derive(Deserialize)]
pub(crate) struct Session {
    pub(crate) id: String,
    pub(crate) url: String,
}

/// What a read says about a session. This has no `url`, which is null once the session has ended.
#[derive(Deserialize)]
struct SessionState {
    status: String,
    payment_status: String,
    payment_intent: Option<Intent>,
    /// In seconds since 1970.
    created: u64,
}

#[derive(Deserialize)]
struct Intent {
    id: String,
    status: String,
    amount: i64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Payment {
    intent: String,
    cents: i64,
}

#[derive(Deserialize)]
struct RefundList {
    data: Vec<Refund>,
}

#[derive(Deserialize)]
struct Refund {
    status: String,
    amount: i64,
}

/// Whether the whole payment has gone back to the customer.
#[derive(PartialEq)]
pub(crate) enum RefundStatus {
    Missing,
    Pending,
    Succeeded,
    Failed,
}

impl Stripe {
    /// This moves no money, so it has no key. Stripe would repeat a 500 for a day under that key.
    pub(crate) async fn create_session(
        &self,
        order: i64,
        item: &str,
        cents: i64,
    ) -> reqwest::Result<Session> {
        let form = [
            ("mode", "payment"),
            ("client_reference_id", &order.to_string()),
            ("success_url", &self.success_url),
            ("line_items[0][quantity]", "1"),
            ("line_items[0][price_data][currency]", "eur"),
            ("line_items[0][price_data][unit_amount]", &cents.to_string()),
            ("line_items[0][price_data][product_data][name]", item),
        ];
        self.send(self.post("checkout/sessions").form(&form)).await
    }

    pub(crate) async fn payment_status(&self, session: &str) -> Result<PaymentStatus, BoxError> {
        let session = self.read_session(session).await?;
        let has_failed = session.payment_intent.is_some_and(|intent| {
            ["requires_payment_method", "canceled"].contains(&intent.status.as_str())
        });
        match session.status.as_str() {
            _ if session.payment_status == "paid" => Ok(PaymentStatus::Paid),
            // This includes a declined card, because the page lets the customer try another one.
            "open" => Ok(PaymentStatus::Open),
            "expired" => Ok(PaymentStatus::Closed),
            // A debit completes the session before the money arrives. If the debit fails, the
            // session stays complete and unpaid for ever, and only its intent shows the failure.
            "complete" if has_failed => Ok(PaymentStatus::Closed),
            _ if age(session.created) < MAX_PROCESSING_TIME => Ok(PaymentStatus::Processing),
            _ => Err("the payment is overdue: ask Stripe why it is still processing".into()),
        }
    }

    /// Stripe expires only an open session, so this never undoes a payment.
    pub(crate) async fn expire_session(&self, key: String, id: &str) -> reqwest::Result<()> {
        let request = self.post(&format!("checkout/sessions/{id}/expire"));
        let request = request.header("Idempotency-Key", key);
        self.send::<IgnoredAny>(request).await?;
        Ok(())
    }

    /// Returns the payment of a paid session.
    pub(crate) async fn payment(&self, session: &str) -> Result<Payment, BoxError> {
        let intent = self.read_session(session).await?.payment_intent;
        let intent = intent.ok_or("the session has no payment")?;
        Ok(Payment {
            intent: intent.id,
            cents: intent.amount,
        })
    }

    /// Asks for a full refund, unless the payment has one. `refund_status` tells how it ends.
    pub(crate) async fn refund(&self, key: String, payment: &Payment) -> reqwest::Result<()> {
        // An earlier try may have created the refund, even if its answer was a 500.
        if self.refund_status(payment).await? != RefundStatus::Missing {
            return Ok(());
        }
        let form = [("payment_intent", &payment.intent)];
        let request = || self.post("refunds").form(&form);
        let with_key = request().header("Idempotency-Key", key);
        let Err(error) = self.send::<IgnoredAny>(with_key).await else {
            return Ok(());
        };

        // Stripe may have stored a 5xx under the key, and would repeat it for a day. Leaving out
        // the key is safe only for a full refund: Stripe never refunds more than was paid.
        if error.status().is_some_and(|it| it.is_server_error())
            && let Ok(RefundStatus::Missing) = self.refund_status(payment).await
            && self.send::<IgnoredAny>(request()).await.is_ok()
        {
            return Ok(());
        }
        Err(error)
    }

    /// This also counts the refunds that a person has made in Stripe's Dashboard.
    pub(crate) async fn refund_status(&self, payment: &Payment) -> reqwest::Result<RefundStatus> {
        let query = [("payment_intent", &*payment.intent), ("limit", "100")];
        let refunds: RefundList = self.send(self.get("refunds").query(&query)).await?;
        let (mut succeeded, mut pending, mut has_failed) = (0, 0, false);
        for refund in refunds.data {
            match refund.status.as_str() {
                "succeeded" => succeeded += refund.amount,
                "failed" | "canceled" => has_failed = true,
                _ => pending += refund.amount,
            }
        }
        Ok(if succeeded >= payment.cents {
            RefundStatus::Succeeded
        } else if succeeded + pending >= payment.cents {
            RefundStatus::Pending
        } else if has_failed {
            RefundStatus::Failed
        } else {
            RefundStatus::Missing
        })
    }

    /// Checks the signature of a webhook. The header looks like `t=1700000000,v1=6750..`, and has
    /// two signatures while the secret is rotated.
    pub(crate) fn has_signed(&self, headers: &HeaderMap, body: &[u8]) -> bool {
        let header = headers.get("stripe-signature");
        let header = header.and_then(|value| value.to_str().ok()).unwrap_or("");
        let values = |name| {
            header
                .split(',')
                .filter_map(move |it| it.strip_prefix(name))
        };
        let Some(Ok(time)) = values("t=").next().map(str::parse) else {
            return false;
        };
        let Ok(mac) = Hmac::<Sha256>::new_from_slice(self.webhook_secret.as_bytes()) else {
            return false;
        };
        let expected = mac.chain_update(format!("{time}.")).chain_update(body);
        let mut signatures = values("v1=").filter_map(|digits| hex::decode(digits).ok());
        // `verify_slice` compares in constant time.
        age(time) <= MAX_SIGNATURE_AGE
            && signatures.any(|signature| expected.clone().verify_slice(&signature).is_ok())
    }

    async fn read_session(&self, id: &str) -> reqwest::Result<SessionState> {
        let request = self.get(&format!("checkout/sessions/{id}"));
        self.send(request.query(&[("expand[]", "payment_intent")]))
            .await
    }

    fn get(&self, path: &str) -> RequestBuilder {
        self.client.get(format!("{}/v1/{path}", self.url))
    }

    fn post(&self, path: &str) -> RequestBuilder {
        self.client.post(format!("{}/v1/{path}", self.url))
    }

    async fn send<T: DeserializeOwned>(&self, request: RequestBuilder) -> reqwest::Result<T> {
        let response = request
            .bearer_auth(&self.secret_key)
            .header("Stripe-Version", API_VERSION)
            .send()
            .await?;
        response.error_for_status()?.json().await
    }
}

/// How far a time of Stripe is from the current time.
fn age(unix_seconds: u64) -> Duration {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    now.abs_diff(Duration::from_secs(unix_seconds))
}

/// True if Stripe has not run the request. It checks the API key and the rate limit first.
pub(crate) fn had_no_effect(error: &reqwest::Error) -> bool {
    error.is_connect() || matches!(error.status().map(u16::from), Some(401 | 403 | 429))
}
