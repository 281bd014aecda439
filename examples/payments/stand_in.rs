//! A stand-in for the payment provider. It honours idempotency keys, forgets them, declines cards
//! and times out.

use std::{
    collections::{HashMap, HashSet},
    future::pending,
    io,
    net::Ipv4Addr,
    sync::Arc,
};

use axum::{
    Json, Router,
    extract::{Path, State},
    http::{HeaderMap, HeaderValue, StatusCode},
    routing::{get, post, put},
};
use tokio::{net::TcpListener, sync::Mutex, time::Instant};

use crate::provider::{Charge, ChargeRequest, KEY_LIFETIME};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    Decline,
    /// The provider neither charges nor answers.
    LoseRequest,
    /// The provider charges, but does not answer.
    LoseResponse,
}

#[derive(Default)]
pub(crate) struct Ledger {
    /// What goes wrong in the next request for a customer.
    pub(crate) faults: HashMap<String, Fault>,
    payments: Vec<Payment>,
    refunded: HashSet<String>,
}

pub(crate) type SharedLedger = Arc<Mutex<Ledger>>;

struct Payment {
    key: Option<HeaderValue>,
    received_at: Instant,
    request: ChargeRequest,
    answer: Charge,
}

impl Ledger {
    /// The sum of the customer's charges that were not refunded.
    pub(crate) fn paid_by(&self, customer: &str) -> i64 {
        let is_kept =
            |charge: &Charge| matches!(charge, Charge::Paid(id) if !self.refunded.contains(id));
        self.payments
            .iter()
            .filter(|payment| payment.request.customer == customer && is_kept(&payment.answer))
            .map(|payment| payment.request.amount)
            .sum()
    }

    /// Returns `None` if the shop gets no answer.
    fn charge(&mut self, key: Option<HeaderValue>, request: ChargeRequest) -> Option<Charge> {
        let remembered = self.payments.iter().find(|payment| {
            key.is_some() && payment.key == key && payment.received_at.elapsed() < KEY_LIFETIME
        });
        if let Some(payment) = remembered {
            return Some(payment.answer.clone());
        }
        let fault = self.faults.remove(&request.customer);
        let answer = match fault {
            Some(Fault::LoseRequest) => return None,
            Some(Fault::Decline) => Charge::Declined,
            _ => Charge::Paid(format!("ch_{}", self.payments.len() + 1)),
        };
        self.payments.push(Payment {
            key,
            received_at: Instant::now(),
            request,
            answer: answer.clone(),
        });
        (fault != Some(Fault::LoseResponse)).then_some(answer)
    }
}

/// Starts the server on a free port, and returns its URL.
#[expect(
    clippy::disallowed_methods,
    reason = "the server ends with the program"
)]
pub(crate) async fn start(ledger: SharedLedger) -> io::Result<String> {
    let app = Router::new()
        .route("/charges", post(charge))
        .route("/references/{reference}", get(find_charge))
        .route("/refunds/{charge_id}", put(refund))
        .with_state(ledger);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let url = format!("http://{}", listener.local_addr()?);
    tokio::spawn(axum::serve(listener, app).into_future());
    Ok(url)
}

async fn charge(
    State(ledger): State<SharedLedger>,
    headers: HeaderMap,
    Json(request): Json<ChargeRequest>,
) -> Result<Json<String>, StatusCode> {
    let key = headers.get("idempotency-key").cloned();
    let answer = ledger.lock().await.charge(key, request);
    match answer {
        Some(Charge::Paid(id)) => Ok(Json(id)),
        Some(Charge::Declined) => Err(StatusCode::PAYMENT_REQUIRED),
        None => pending().await,
    }
}

async fn find_charge(
    State(ledger): State<SharedLedger>,
    Path(reference): Path<String>,
) -> Json<Option<Charge>> {
    let ledger = ledger.lock().await;
    let mut payments = ledger.payments.iter();
    let found = payments.find(|payment| payment.request.reference == reference);
    Json(found.map(|payment| payment.answer.clone()))
}

async fn refund(State(ledger): State<SharedLedger>, Path(charge_id): Path<String>) {
    ledger.lock().await.refunded.insert(charge_id);
}
