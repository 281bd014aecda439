//! The client of a payment provider that answers within the call. Adapt it to the API of yours. If a
//! payment can end later, as with 3-D Secure, follow the example `stripe`.

use std::{error::Error, fmt, time::Duration};

use idempotent_runtime::{BoxError, KeyLifetime};
use reqwest::{Client, StatusCode, Url, redirect::Policy};
use serde::{Deserialize, Serialize};

/// How long the provider remembers a key. Look this up: a wrong value can charge twice.
pub(crate) const PROVIDER_KEYS: KeyLifetime = KeyLifetime::AtLeast(Duration::from_hours(24));

#[derive(Serialize)]
pub(crate) struct ChargeRequest {
    pub(crate) customer: i64,
    pub(crate) order: i64,
    pub(crate) cents: i64,
}

/// The provider's answer. A declined card is an answer, not an error.
#[derive(Serialize, Deserialize)]
pub(crate) enum Charge {
    /// Contains the id of the charge.
    Paid(String),
    Declined,
}

pub(crate) struct Provider {
    client: Client,
    charges: Url,
    token: String,
}

impl Provider {
    pub(crate) fn new(url: &str, token: String) -> Result<Self, BoxError> {
        let charges = Url::parse(&format!("{url}/charges"))
            .map_err(|error| format!("the URL of the provider is invalid: {error}"))?;
        let client = Client::builder().redirect(Policy::none()).build()?;
        Ok(Self {
            client,
            charges,
            token,
        })
    }

    /// Charges the saved card of the customer. This can run again, and only `key` prevents a second
    /// charge. Only a known answer is an `Ok`: a 202 "pending" is not a payment.
    pub(crate) async fn charge(
        &self,
        key: String,
        body: &ChargeRequest,
    ) -> Result<Charge, BoxError> {
        let response = self
            .client
            .post(self.charges.clone())
            .bearer_auth(&self.token)
            .header("Idempotency-Key", key)
            .json(body)
            .send()
            .await?;
        match response.status() {
            StatusCode::CREATED => Ok(Charge::Paid(response.text().await?)),
            StatusCode::PAYMENT_REQUIRED => Ok(Charge::Declined),
            status => Err(UnexpectedStatus(status).into()),
        }
    }
}

#[derive(Debug)]
struct UnexpectedStatus(StatusCode);

impl fmt::Display for UnexpectedStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the provider answered {}", self.0)
    }
}

impl Error for UnexpectedStatus {}

/// This try had no effect, and a later one cannot succeed either. It is not a `Charge::Declined`,
/// because the provider can also reject a repeat whose first try it has booked.
pub(crate) fn is_invalid(error: &BoxError) -> bool {
    status_of(error) == Some(StatusCode::BAD_REQUEST)
}

/// This try had no effect, but a later one can succeed. Without a connection nothing was sent,
/// because the client neither retries nor follows redirects.
pub(crate) fn is_refused(error: &BoxError) -> bool {
    error.downcast_ref().is_some_and(reqwest::Error::is_connect)
        || matches!(
            status_of(error),
            Some(StatusCode::UNAUTHORIZED | StatusCode::TOO_MANY_REQUESTS)
        )
}

fn status_of(error: &BoxError) -> Option<StatusCode> {
    error.downcast_ref().map(|UnexpectedStatus(status)| *status)
}
