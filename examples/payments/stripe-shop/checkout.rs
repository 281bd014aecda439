//! A customer buys an item. The handler only validates the request, and returns the workflow.

use std::net::SocketAddr;

use axum::{
    Json,
    extract::ConnectInfo,
    http::{HeaderMap, StatusCode, header},
};
use idempotent_runtime::idempotent;
use serde::Deserialize;

use crate::{login::Customer, purchase::Purchase, stripe::PaymentMethod};

const MAX_TEXT_BYTES: usize = 255;

/// The form has no price, because the price comes from the database.
#[derive(Deserialize)]
pub(crate) struct Form {
    item: String,
    /// The id that Stripe.js has made from the card or the IBAN, such as `pm_123`.
    payment_method: String,
    payment_type: PaymentType,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum PaymentType {
    Card,
    SepaDebit,
}

#[idempotent(workflow, subject = format!("customer:{}", customer.id))]
pub(crate) async fn checkout(
    customer: Customer,
    // Behind a proxy, take the address from the header that your proxy sets.
    ConnectInfo(address): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
    Json(form): Json<Form>,
) -> Result<Purchase, StatusCode> {
    if !is_valid(&form.item) || !is_valid(&form.payment_method) {
        return Err(StatusCode::UNPROCESSABLE_ENTITY);
    }
    let id = form.payment_method;
    let payment_method = match form.payment_type {
        PaymentType::Card => PaymentMethod::Card { id },
        PaymentType::SepaDebit => PaymentMethod::SepaDebit {
            id,
            ip_address: address.ip(),
            user_agent: user_agent(&headers).unwrap_or("unknown").to_owned(),
        },
    };
    Ok(Purchase {
        customer: customer.id,
        item: form.item,
        payment_method,
    })
}

fn user_agent(headers: &HeaderMap) -> Option<&str> {
    let text = headers.get(header::USER_AGENT)?.to_str().ok()?;
    is_valid(text).then_some(text)
}

/// PostgreSQL rejects a NUL in text.
fn is_valid(text: &str) -> bool {
    (1..=MAX_TEXT_BYTES).contains(&text.len()) && !text.contains('\0')
}
