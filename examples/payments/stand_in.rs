//! Stand-ins for the payment provider, which honours idempotency keys, and for the warehouse, which
//! has none.

use std::{collections::HashMap, future::pending, io, net::Ipv4Addr, sync::Arc};

use axum::{
    Json, Router,
    extract::State,
    http::{HeaderMap, HeaderValue, StatusCode},
    routing::post,
};
use tokio::{net::TcpListener, sync::Mutex};

use crate::order::Order;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    DeclineCard,
    /// The provider charges, but the shop gets a 504.
    LoseChargeResponse,
    /// The provider charges, and never answers.
    HangAfterCharge,
    RejectShipment,
    /// The warehouse ships, but the shop gets a 504.
    LoseShipmentResponse,
}

#[derive(Default)]
pub(crate) struct Ledger {
    /// What goes wrong for a customer.
    pub(crate) faults: HashMap<String, Fault>,
    payments: Vec<Payment>,
    shipments: Vec<Order>,
}

pub(crate) type SharedLedger = Arc<Mutex<Ledger>>;

struct Payment {
    id: String,
    key: Option<HeaderValue>,
    order: Order,
    is_refunded: bool,
}

impl Ledger {
    /// The sum of the customer's charges that were not refunded.
    pub(crate) fn paid_by(&self, customer: &str) -> i64 {
        self.payments
            .iter()
            .filter(|payment| payment.order.customer == customer && !payment.is_refunded)
            .map(|payment| payment.order.total)
            .sum()
    }

    /// The number of items that the customer has received.
    pub(crate) fn shipped_to(&self, customer: &str) -> i64 {
        self.shipments
            .iter()
            .filter(|order| order.customer == customer)
            .map(|order| order.quantity)
            .sum()
    }
}

/// Starts the server on a free port, and returns its URL.
pub(crate) async fn start(ledger: SharedLedger) -> io::Result<String> {
    let app = Router::new()
        .route("/charges", post(charge))
        .route("/refunds", post(refund))
        .route("/shipments", post(ship))
        .with_state(ledger);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let url = format!("http://{}", listener.local_addr()?);
    tokio::spawn(axum::serve(listener, app).into_future());
    Ok(url)
}

async fn charge(
    State(ledger): State<SharedLedger>,
    headers: HeaderMap,
    Json(order): Json<Order>,
) -> Result<(StatusCode, String), StatusCode> {
    let key = headers.get("idempotency-key").cloned();
    let mut ledger = ledger.lock().await;
    let mut payments = ledger.payments.iter();
    if let Some(payment) = payments.find(|payment| key.is_some() && payment.key == key) {
        return Ok((StatusCode::CREATED, payment.id.clone()));
    }
    let fault = ledger.faults.get(&order.customer).copied();
    if fault == Some(Fault::DeclineCard) {
        return Err(StatusCode::PAYMENT_REQUIRED);
    }
    let id = format!("ch_{}", ledger.payments.len() + 1);
    ledger.payments.push(Payment {
        id: id.clone(),
        key,
        order,
        is_refunded: false,
    });
    drop(ledger);
    match fault {
        Some(Fault::LoseChargeResponse) => Err(StatusCode::GATEWAY_TIMEOUT),
        Some(Fault::HangAfterCharge) => pending().await,
        _ => Ok((StatusCode::CREATED, id)),
    }
}

async fn refund(State(ledger): State<SharedLedger>, Json(charge_id): Json<String>) -> StatusCode {
    let payments = &mut ledger.lock().await.payments;
    let Some(payment) = payments.iter_mut().find(|payment| payment.id == charge_id) else {
        return StatusCode::NOT_FOUND;
    };
    payment.is_refunded = true;
    StatusCode::CREATED
}

async fn ship(State(ledger): State<SharedLedger>, Json(order): Json<Order>) -> StatusCode {
    let mut ledger = ledger.lock().await;
    let fault = ledger.faults.get(&order.customer).copied();
    if fault == Some(Fault::RejectShipment) {
        return StatusCode::GONE;
    }
    ledger.shipments.push(order);
    match fault {
        Some(Fault::LoseShipmentResponse) => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::CREATED,
    }
}
