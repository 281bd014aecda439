//! The client of Stripe's API. Each answer other than a 2xx is an error, and never a result.
//! Each status is an enum, so a status that Stripe adds later is an error too.

use std::{
    error::Error,
    fmt,
    time::{Duration, UNIX_EPOCH},
};

use hmac::{Hmac, KeyInit, Mac};
use idempotent_runtime::{BoxError, workflow::PaymentStatus};
use reqwest::{Client, RequestBuilder, StatusCode, header::HeaderMap};
use serde::{
    Deserialize, Serialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::Value;
use sha2::Sha256;

/// Without this header, a setting of the account decides the format of the answers.
const API_VERSION: &str = "2026-12-16.endive";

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
    /// Marks the sessions of this installation. Each one of a Stripe account needs its own name.
    pub(crate) shop_name: String,
    /// Your page to which Stripe sends the customer. A visit there does not prove a payment.
    pub(crate) success_url: String,
}

/// A Checkout Session with its link.
pub(crate) struct Session {
    pub(crate) id: String,
    pub(crate) url: String,
}

/// A session as Stripe returns it.
#[derive(Deserialize)]
struct SessionState {
    id: String,
    /// Null once the session has ended.
    url: Option<String>,
    status: Option<SessionStatus>,
    payment_status: SessionPayment,
    payment_intent: Option<Intent>,
    amount_total: Option<i64>,
    /// In seconds since 1970.
    created: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum SessionStatus {
    Open,
    Complete,
    Expired,
}

#[derive(PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum SessionPayment {
    Paid,
    Unpaid,
    NoPaymentRequired,
}

#[derive(Deserialize)]
struct Intent {
    id: String,
    status: IntentStatus,
    amount: i64,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum IntentStatus {
    RequiresPaymentMethod,
    RequiresConfirmation,
    RequiresAction,
    Processing,
    RequiresCapture,
    Succeeded,
    Canceled,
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
    status: Option<SingleRefundStatus>,
    amount: i64,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum SingleRefundStatus {
    Pending,
    RequiresAction,
    Succeeded,
    Failed,
    Canceled,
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
    ) -> Result<Session, BoxError> {
        let form = [
            ("mode", "payment"),
            ("client_reference_id", &order.to_string()),
            ("metadata[shop]", &self.shop_name),
            // Some accounts have this on by default, and then reject a product without a tax code.
            ("managed_payments[enabled]", "false"),
            ("success_url", &self.success_url),
            ("line_items[0][quantity]", "1"),
            ("line_items[0][price_data][currency]", "eur"),
            ("line_items[0][price_data][unit_amount]", &cents.to_string()),
            ("line_items[0][price_data][product_data][name]", item),
        ];
        let request = self.post("checkout/sessions").form(&form);
        let SessionState { id, url, .. } = self.send(request).await?;
        let url = url.ok_or("Stripe has created a session without a `url`")?;
        Ok(Session { id, url })
    }

    pub(crate) async fn payment_status(&self, session: &str) -> Result<PaymentStatus, BoxError> {
        use SessionPayment::{NoPaymentRequired, Paid, Unpaid};
        use SessionStatus::{Complete, Expired, Open};

        let session = self.read_session(session).await?;
        match (&session.status, &session.payment_status) {
            // A coupon can make an order free. The customer must still complete the page.
            (_, Paid) | (Some(Complete), NoPaymentRequired) => Ok(PaymentStatus::Paid),
            // This includes a declined card, because the page lets the customer try another one.
            (Some(Open), Unpaid | NoPaymentRequired) => Ok(PaymentStatus::Open),
            (Some(Expired), Unpaid | NoPaymentRequired) => Ok(PaymentStatus::Closed),
            (Some(Complete), Unpaid) => delayed_payment_status(session),
            (None, Unpaid | NoPaymentRequired) => Err("the session has no status".into()),
        }
    }

    /// Stripe expires only an open session, so this never undoes a payment.
    pub(crate) async fn expire_session(&self, key: String, id: &str) -> Result<(), BoxError> {
        let request = self.post(&format!("checkout/sessions/{id}/expire"));
        let request = request.header("Idempotency-Key", key);
        self.send::<IgnoredAny>(request).await?;
        Ok(())
    }

    /// Returns the payment of a paid session, or `None` if the order was free.
    pub(crate) async fn payment(&self, session: &str) -> Result<Option<Payment>, BoxError> {
        let session = self.read_session(session).await?;
        // A session that reads `paid` with a total of zero has no intent either.
        let is_free = session.payment_status == SessionPayment::NoPaymentRequired
            || session.amount_total == Some(0);
        match session.payment_intent {
            Some(intent) => Ok(Some(Payment {
                intent: intent.id,
                cents: intent.amount,
            })),
            None if is_free => Ok(None),
            None => Err("the session has no intent".into()),
        }
    }

    /// Asks for a full refund, unless the payment has one. `refund_status` tells how it ends.
    pub(crate) async fn refund(&self, key: String, payment: &Payment) -> Result<(), BoxError> {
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
        if matches!(http_status(&error), Some(500..))
            && let Ok(RefundStatus::Missing) = self.refund_status(payment).await
            && self.send::<IgnoredAny>(request()).await.is_ok()
        {
            return Ok(());
        }
        Err(error)
    }

    /// This also counts the refunds that a person has made in Stripe's Dashboard.
    pub(crate) async fn refund_status(&self, payment: &Payment) -> Result<RefundStatus, BoxError> {
        use SingleRefundStatus::{Canceled, Failed, Pending, RequiresAction, Succeeded};

        let query = [("payment_intent", &*payment.intent), ("limit", "100")];
        let refunds: RefundList = self.send(self.get("refunds").query(&query)).await?;
        let (mut succeeded, mut pending, mut has_failed) = (0, 0, false);
        for refund in refunds.data {
            match refund.status {
                Some(Succeeded) => succeeded += refund.amount,
                Some(Failed | Canceled) => has_failed = true,
                // A refund without a status may still succeed, so it counts as pending.
                Some(Pending | RequiresAction) | None => pending += refund.amount,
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

    async fn read_session(&self, id: &str) -> Result<SessionState, BoxError> {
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

    async fn send<T: DeserializeOwned>(&self, request: RequestBuilder) -> Result<T, BoxError> {
        let response = request
            .bearer_auth(&self.secret_key)
            .header("Stripe-Version", API_VERSION)
            .send()
            .await?;
        let status = response.status();
        if status.is_success() {
            return Ok(serde_json::from_slice(&response.bytes().await?)?);
        }
        // The error page of a gateway is not JSON.
        let body: Value = response.json().await.unwrap_or_default();
        let field = |path| body.pointer(path)?.as_str().map(str::to_owned);
        Err(Box::new(ApiError {
            status,
            code: field("/error/code").or_else(|| field("/error/type")),
            param: field("/error/param"),
        }))
    }
}

/// A debit completes the session before the money arrives. If the debit fails, the session stays
/// complete and unpaid for ever, and only its intent shows the failure.
fn delayed_payment_status(session: SessionState) -> Result<PaymentStatus, BoxError> {
    let intent = session.payment_intent.ok_or("the session has no intent")?;
    match intent.status {
        IntentStatus::Succeeded => Ok(PaymentStatus::Paid),
        IntentStatus::RequiresPaymentMethod | IntentStatus::Canceled => Ok(PaymentStatus::Closed),
        // A voucher or a bank transfer requires an action until the customer pays it.
        IntentStatus::Processing | IntentStatus::RequiresAction => {
            if age(session.created) > MAX_PROCESSING_TIME {
                return Err("the payment is overdue: ask Stripe why it is still processing".into());
            }
            Ok(PaymentStatus::Processing)
        }
        IntentStatus::RequiresConfirmation | IntentStatus::RequiresCapture => {
            Err("the payment needs a confirmation or a capture, which this shop never sends".into())
        }
    }
}

/// How far a time of Stripe is from the current time.
fn age(unix_seconds: u64) -> Duration {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    now.abs_diff(Duration::from_secs(unix_seconds))
}

/// An answer other than a 2xx. Its body can contain a client secret, and the journal stores errors.
/// So only these fields are kept. The request log in Stripe's Dashboard has the rest.
#[derive(Debug)]
struct ApiError {
    status: StatusCode,
    code: Option<String>,
    param: Option<String>,
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Stripe answered {}", self.status.as_u16())?;
        if let Some(code) = &self.code {
            write!(f, " ({code})")?;
        }
        if let Some(param) = &self.param {
            write!(f, " for the parameter `{param}`")?;
        }
        Ok(())
    }
}

impl Error for ApiError {}

fn http_status(error: &BoxError) -> Option<u16> {
    Some(error.downcast_ref::<ApiError>()?.status.as_u16())
}

/// True if Stripe has not run the request. It checks the API key and the rate limit first.
pub(crate) fn had_no_effect(error: &BoxError) -> bool {
    error.downcast_ref().is_some_and(reqwest::Error::is_connect)
        || matches!(http_status(error), Some(401 | 403 | 429))
}
