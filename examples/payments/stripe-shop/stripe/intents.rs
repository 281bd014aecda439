//! Creates, confirms, cancels and reads a `PaymentIntent`.

use std::net::IpAddr;

use axum::http::Method;
use serde::{Deserialize, Serialize};

use super::{Request, Stripe, error::StripeError};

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
}

#[derive(Serialize)]
pub(crate) struct NewIntent<'a> {
    pub(crate) cents: i64,
    pub(crate) method: &'a PaymentMethod,
    /// Stripe's Dashboard shows this id.
    pub(crate) order: i64,
    /// Each event of the intent has this id, and the webhook wakes it.
    pub(crate) workflow: String,
}

/// This is not `Serialize`, so no step can store the client secret.
#[derive(Deserialize)]
pub(crate) struct Intent {
    id: String,
    pub(crate) status: Status,
    pub(crate) client_secret: Option<String>,
}

/// Each status of the pinned API version. An answer with any other status is an error.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Status {
    RequiresConfirmation,
    /// The customer must pass 3-D Secure.
    RequiresAction,
    Processing,
    /// The payment has failed. With the client secret, the customer could try another card.
    RequiresPaymentMethod,
    /// The bank only holds the money. The shop never asks for a hold, and never captures one.
    RequiresCapture,
    Succeeded,
    Canceled,
}

#[derive(PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Creation {
    /// Contains the id of the unconfirmed intent.
    Created(String),
    Declined,
    /// Stripe rejects a parameter, such as an unknown payment method.
    Invalid,
}

/// What a confirmation has shown. No variant says that the customer has paid, or never will.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Confirmation {
    Declined,
    /// A card error that blames the bank or Stripe. The card may be good.
    TemporaryDecline,
    RequiresAction,
    /// The intent is processing, or Stripe has refused to confirm it.
    Pending,
    Other,
}

impl Stripe {
    /// This moves no money, so it has no idempotency key, and no stored 5xx can block the next try.
    /// At worst, an earlier try has left an intent that nobody confirms.
    pub(crate) async fn create(&self, new: &NewIntent<'_>) -> Result<Creation, StripeError> {
        match self.send::<Intent>(creation(new)).await {
            Ok(intent) => Ok(Creation::Created(intent.id)),
            Err(error) if error.is_invalid() => {
                tracing::warn!(%error, order = new.order, "the payment was not created");
                Ok(Creation::Invalid)
            }
            Err(error) if error.is_decline() => {
                tracing::info!(%error, order = new.order, "the payment was declined");
                Ok(Creation::Declined)
            }
            Err(error) => Err(error),
        }
    }

    /// An intent succeeds at most once. So this needs no idempotency key either, and a repeat is
    /// safe even if Stripe still completes an earlier try.
    pub(crate) async fn confirm(
        &self,
        intent: &str,
        method: &PaymentMethod,
    ) -> Result<Confirmation, StripeError> {
        let answer = self.send::<Intent>(confirmation(intent, method)).await;
        let status = match answer {
            Ok(confirmed) => confirmed.status,
            Err(error) if error.is_decline() => {
                tracing::info!(%error, intent, "the payment was declined");
                if error.is_temporary_decline() {
                    return Ok(Confirmation::TemporaryDecline);
                }
                return Ok(Confirmation::Declined);
            }
            Err(error) if error.had_no_effect() => return Err(error),
            // This try, or an earlier one, may have had its effect. Read the intent to find out.
            Err(error) => match self.read(intent).await {
                Ok(read) if read.status != Status::RequiresConfirmation => read.status,
                Ok(read) if error.is_invalid() => {
                    tracing::warn!(%error, intent, "the payment was not confirmed");
                    read.status
                }
                // A 429 of the read must not say that the confirmation had no effect.
                _ => return Err(error),
            },
        };
        Ok(match status {
            Status::RequiresAction => Confirmation::RequiresAction,
            Status::Processing | Status::RequiresConfirmation => Confirmation::Pending,
            Status::RequiresPaymentMethod
            | Status::RequiresCapture
            | Status::Succeeded
            | Status::Canceled => Confirmation::Other,
        })
    }

    /// Stripe refuses to cancel an intent that has succeeded.
    pub(crate) async fn cancel(&self, key: String, intent: &str) -> Result<(), StripeError> {
        let request = Request::new(Method::POST, format!("payment_intents/{intent}/cancel"));
        self.send::<Intent>(request.key(key)).await?;
        Ok(())
    }

    pub(crate) async fn read(&self, intent: &str) -> Result<Intent, StripeError> {
        let request = Request::new(Method::GET, format!("payment_intents/{intent}"));
        self.send(request).await
    }
}

fn creation(new: &NewIntent<'_>) -> Request {
    let (id, payment_type) = match new.method {
        PaymentMethod::Card { id } => (id, "card"),
        PaymentMethod::SepaDebit { id, .. } => (id, "sepa_debit"),
    };
    Request::new(Method::POST, "payment_intents")
        .parameter("amount", new.cents.to_string())
        .parameter("currency", "eur")
        .parameter("metadata[workflow]", &new.workflow)
        .parameter("metadata[order]", new.order.to_string())
        .parameter("payment_method", id)
        // Without this list, the Dashboard's settings decide. They can allow a type that redirects
        // the customer, and each confirmation would then need a `return_url`.
        .parameter("allowed_payment_method_types[]", payment_type)
}

fn confirmation(intent: &str, method: &PaymentMethod) -> Request {
    let request = Request::new(Method::POST, format!("payment_intents/{intent}/confirm"));
    match method {
        PaymentMethod::Card { .. } => request.parameter("use_stripe_sdk", "true"),
        PaymentMethod::SepaDebit {
            ip_address,
            user_agent,
            ..
        } => {
            let field = |name| format!("mandate_data[customer_acceptance]{name}");
            request
                .parameter(field("[type]"), "online")
                .parameter(field("[online][ip_address]"), ip_address.to_string())
                .parameter(field("[online][user_agent]"), user_agent)
        }
    }
}
