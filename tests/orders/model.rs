//! An order as it is received, stored and returned, with or without a database.

use std::{
    collections::HashMap,
    error::Error,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use axum::{
    Json,
    http::{HeaderName, StatusCode, header},
    response::{IntoResponse, Response},
};
use idempotent_runtime::IdempotencyContext;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{bounded::Bounded, caller::CallerName, table::Row};

/// The state that the order handlers share.
#[derive(Clone)]
pub(crate) struct Shop {
    /// The address of this replica.
    address: SocketAddr,
    failures: Arc<Failures>,
}

impl Shop {
    pub(crate) fn new(address: SocketAddr) -> Self {
        Self {
            address,
            failures: Arc::default(),
        }
    }
}

/// The body of `POST /orders`.
#[derive(Clone, PartialEq, Eq, Hash, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NewOrder {
    item: String,
    quantity: Bounded<1, 1000>,
    /// How long the handler works, so that duplicates can arrive meanwhile.
    #[serde(default)]
    delay_ms: Bounded<0, 60_000>,
    /// How often the handler fails for this body before it succeeds.
    #[serde(default)]
    fail_times: u32,
}

/// An order as it is stored.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Order {
    item: String,
    quantity: Bounded<1, 1000>,
    caller: String,
    /// The idempotency key of the request.
    key: Option<String>,
    /// False if the store was down, so that the order may exist twice.
    guarded: bool,
    /// The address of the copy of the program that has created the order.
    copy: SocketAddr,
    /// Milliseconds since 1970.
    created_ms: u128,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) cancelled: bool,
}

impl NewOrder {
    /// Works on the order, and returns what to store.
    pub(crate) async fn accept(
        self,
        shop: &Shop,
        caller: CallerName,
        context: &IdempotencyContext,
    ) -> Result<Order, Failure> {
        let delay = Duration::from_millis(self.delay_ms.get());
        // Even a sleep of zero waits for the next tick of the timer.
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        if shop.failures.is_due(&self) {
            return Err(Failure::Injected);
        }
        Ok(Order {
            item: self.item,
            quantity: self.quantity,
            caller: caller.0,
            key: context.key().map(|key| key.as_str().to_owned()),
            guarded: context.is_guarded(),
            copy: shop.address,
            created_ms: now_ms(),
            cancelled: false,
        })
    }
}

/// The response to `POST /orders`.
pub(crate) type Created = (StatusCode, [(HeaderName, String); 1], Json<Receipt>);

#[derive(Serialize)]
pub(crate) struct Receipt {
    id: usize,
    item: String,
    quantity: Bounded<1, 1000>,
}

pub(crate) fn created(order: Row<Order>) -> Created {
    let location = format!("/orders/{}", order.id);
    let receipt = Receipt {
        id: order.id,
        item: order.fields.item,
        quantity: order.fields.quantity,
    };
    (
        StatusCode::CREATED,
        [(header::LOCATION, location)],
        Json(receipt),
    )
}

/// Why a handler has no order to return.
pub(crate) enum Failure {
    Injected,
    NotFound,
    Book(Box<dyn Error + Send + Sync>),
}

impl<E: Error + Send + Sync + 'static> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::Book(error.into())
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        match self {
            Self::Injected => (
                StatusCode::SERVICE_UNAVAILABLE,
                "failed as asked by `fail_times`; nothing was created",
            )
                .into_response(),
            Self::NotFound => StatusCode::NOT_FOUND.into_response(),
            Self::Book(error) => {
                tracing::error!(%error, "the order book cannot be read or written");
                StatusCode::INTERNAL_SERVER_ERROR.into_response()
            }
        }
    }
}

fn now_ms() -> u128 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap_or_default().as_millis()
}

/// How often the handler has failed for each body.
#[derive(Default)]
struct Failures(Mutex<HashMap<NewOrder, u32>>);

impl Failures {
    /// True if the handler must fail now, because of `fail_times`.
    fn is_due(&self, new: &NewOrder) -> bool {
        if new.fail_times == 0 {
            return false;
        }
        let mut by_body = self.0.lock();
        let failed = by_body.entry(new.clone()).or_default();
        let due = *failed < new.fail_times;
        *failed += u32::from(due);
        due
    }
}
