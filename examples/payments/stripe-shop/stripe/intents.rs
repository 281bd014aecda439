//! Creates, confirms, cancels and reads a `PaymentIntent`.

use std::net::IpAddr;

use axum::http::Method;
use serde::{Deserialize, Serialize};

use super::{
    Request, Stripe,
    error::{Decline, StripeError},
};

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
    pub(crate) cents: i64,
    pub(crate) method: &'a PaymentMethod,
    pub(crate) purpose: Purpose,
    /// Each event of the intent has this id, and the webhook wakes it.
    pub(crate) workflow: String,
}

/// What a payment is for. Stripe's dashboard shows it.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) enum Purpose {
    Order(i64),
    Invoice(i64),
}

/// This is not `Serialize`, so no step can store the client secret.
#[derive(Deserialize)]
pub(crate) struct Intent {
    id: String,
    pub(crate) status: Status,
    pub(crate) client_secret: Option<String>,
    /// Stripe clears this at the next change of the intent, such as a cancel.
    last_payment_error: Option<PaymentError>,
}

impl Intent {
    /// Logs why the payment has failed. Returns `None` unless the reason is a card error.
    pub(crate) fn decline(&self) -> Option<Decline> {
        let error = self.last_payment_error.as_ref()?;
        let (decline_code, advice_code) =
            (error.decline_code.as_deref(), error.advice_code.as_deref());
        tracing::info!(
            intent = self.id,
            code = error.code,
            decline_code,
            "a payment has failed"
        );
        match error.r#type {
            ErrorType::Card => Some(Decline::from_codes(decline_code, advice_code)),
            ErrorType::Api | ErrorType::Idempotency | ErrorType::InvalidRequest => None,
        }
    }
}

#[derive(Deserialize)]
struct PaymentError {
    r#type: ErrorType,
    code: Option<String>,
    decline_code: Option<String>,
    advice_code: Option<String>,
}

#[derive(Deserialize)]
enum ErrorType {
    #[serde(rename = "api_error")]
    Api,
    #[serde(rename = "card_error")]
    Card,
    #[serde(rename = "idempotency_error")]
    Idempotency,
    #[serde(rename = "invalid_request_error")]
    InvalidRequest,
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
    Declined(Decline),
    /// Stripe rejects a parameter, such as an unknown payment method.
    Invalid,
}

/// What a confirmation has shown. No variant says that the customer has paid, or never will.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Confirmation {
    Declined(Decline),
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
                tracing::warn!(%error, purpose = ?new.purpose, "the payment was not created");
                Ok(Creation::Invalid)
            }
            Err(error) => {
                let Some(decline) = error.decline() else {
                    return Err(error);
                };
                tracing::info!(%error, purpose = ?new.purpose, "the payment was declined");
                Ok(Creation::Declined(decline))
            }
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
        if let Err(error) = &answer
            && let Some(decline) = error.decline()
        {
            tracing::info!(%error, intent, "the payment was declined");
            if error.is_temporary_decline() {
                return Ok(Confirmation::TemporaryDecline);
            }
            return Ok(Confirmation::Declined(decline));
        }
        let status = match answer {
            Ok(confirmed) => confirmed.status,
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
    let request = Request::new(Method::POST, "payment_intents")
        .parameter("amount", new.cents.to_string())
        .parameter("currency", "eur")
        .parameter("metadata[workflow]", &new.workflow);
    let request = match new.purpose {
        Purpose::Order(id) => request.parameter("metadata[order]", id.to_string()),
        Purpose::Invoice(id) => request.parameter("metadata[invoice]", id.to_string()),
    };
    let (request, id, payment_type) = match new.method {
        PaymentMethod::Card { id } => (request, id, "card"),
        PaymentMethod::SepaDebit { id, .. } => (request, id, "sepa_debit"),
        PaymentMethod::SavedCard {
            id,
            stripe_customer,
        } => (request.parameter("customer", stripe_customer), id, "card"),
    };
    request
        .parameter("payment_method", id)
        // Without this list, the Dashboard's settings decide. They can allow a type that redirects
        // the customer, and each confirmation would then need a `return_url`.
        .parameter("allowed_payment_method_types[]", payment_type)
}

fn confirmation(intent: &str, method: &PaymentMethod) -> Request {
    let request = Request::new(Method::POST, format!("payment_intents/{intent}/confirm"));
    match method {
        PaymentMethod::Card { .. } => request.parameter("use_stripe_sdk", "true"),
        PaymentMethod::SavedCard { .. } => request.parameter("off_session", "true"),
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
