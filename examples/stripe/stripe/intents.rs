//! Creates, confirms, cancels and reads a `PaymentIntent`.

use std::net::IpAddr;

use reqwest::RequestBuilder;
use serde::{Deserialize, Serialize, de::IgnoredAny};

use super::{Stripe, error::StripeError};

/// This is stored with the workflow. It has Stripe's ids, and no card number or IBAN.
#[derive(Serialize, Deserialize)]
pub(crate) enum PaymentMethod {
    /// Stripe rejects a saved card here, so nobody can pay with the card of another customer.
    Card { id: String },
    /// Stripe records from where the customer has accepted the mandate.
    SepaDebit {
        id: String,
        ip_address: IpAddr,
        user_agent: String,
    },
    /// The customer is not present.
    SavedCard { id: String, stripe_customer: String },
}

#[derive(Serialize)]
pub(crate) struct NewIntent<'a> {
    amount: i64,
    currency: &'a str,
    payment_method: &'a str,
    #[serde(rename = "payment_method_types[]")]
    payment_type: &'a str,
    customer: Option<&'a String>,
    #[serde(rename = "metadata[order]")]
    order: i64,
    /// Each event of the intent has this id, and the webhook wakes it.
    #[serde(rename = "metadata[workflow]")]
    workflow: String,
}

impl<'a> NewIntent<'a> {
    pub(crate) fn new(cents: i64, method: &'a PaymentMethod, order: i64, workflow: String) -> Self {
        let (payment_method, payment_type, customer) = match method {
            PaymentMethod::Card { id } => (id, "card", None),
            PaymentMethod::SepaDebit { id, .. } => (id, "sepa_debit", None),
            PaymentMethod::SavedCard {
                id,
                stripe_customer,
            } => (id, "card", Some(stripe_customer)),
        };
        Self {
            amount: cents,
            currency: "eur",
            payment_method,
            payment_type,
            customer,
            order,
            workflow,
        }
    }
}

/// This is not `Serialize`, so no step can store the client secret.
#[derive(Deserialize)]
pub(crate) struct Intent {
    id: String,
    pub(crate) status: Status,
    pub(crate) client_secret: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Status {
    RequiresConfirmation,
    /// The customer must pass 3-D Secure.
    RequiresAction,
    Processing,
    /// The payment has failed. With the client secret, the customer could try another card.
    RequiresPaymentMethod,
    Succeeded,
    Canceled,
}

impl Stripe {
    /// Returns the id of an unconfirmed intent, or `None` after a refusal or a 500. Stripe may have
    /// created an intent even then, but nobody will confirm it.
    pub(crate) async fn create(
        &self,
        key: String,
        new: &NewIntent<'_>,
    ) -> Result<Option<String>, StripeError> {
        let request = self.post("payment_intents", Some(&key)).form(new);
        match self.send::<Intent>(request).await {
            Ok(intent) => Ok(Some(intent.id)),
            Err(error) if error.is_final() || error.status() == Some(404) => {
                tracing::warn!(%error, order = new.order, "the payment was not created");
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// `Ok` does not mean that the customer has paid. Read the intent afterwards.
    pub(crate) async fn confirm(
        &self,
        key: String,
        intent: &str,
        method: &PaymentMethod,
    ) -> Result<(), StripeError> {
        let request = self.post(&format!("payment_intents/{intent}/confirm"), Some(&key));
        let request = match method {
            PaymentMethod::Card { .. } => request.form(&[("use_stripe_sdk", "true")]),
            PaymentMethod::SavedCard { .. } => request.form(&[("off_session", "true")]),
            PaymentMethod::SepaDebit {
                ip_address,
                user_agent,
                ..
            } => {
                let field = |name| format!("mandate_data[customer_acceptance]{name}");
                request.form(&[
                    (field("[type]"), "online"),
                    (field("[online][ip_address]"), &ip_address.to_string()),
                    (field("[online][user_agent]"), user_agent),
                ])
            }
        };
        self.try_change(intent, request).await
    }

    /// `Ok` does not mean that the payment is cancelled. Read the intent afterwards.
    pub(crate) async fn cancel(&self, key: String, intent: &str) -> Result<(), StripeError> {
        let request = self.post(&format!("payment_intents/{intent}/cancel"), Some(&key));
        self.try_change(intent, request).await
    }

    pub(crate) async fn read(&self, intent: &str) -> Result<Intent, StripeError> {
        self.send(self.get(&format!("payment_intents/{intent}")))
            .await
    }

    /// A refusal or a 500 ends the call, because a repeat with this key would get the same answer.
    async fn try_change(&self, intent: &str, request: RequestBuilder) -> Result<(), StripeError> {
        match self.send::<IgnoredAny>(request).await {
            Ok(_) => Ok(()),
            Err(error) if error.is_final() => {
                tracing::info!(%error, intent, "the next read shows the state of the payment");
                Ok(())
            }
            Err(error) => Err(error),
        }
    }
}
