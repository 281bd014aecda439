//! The orders, which must never be created twice.

use std::{
    collections::HashMap,
    error::Error,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use axum::{
    Extension, Json, Router,
    extract::{Path, State},
    http::{HeaderName, StatusCode, header},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use idempotent_runtime::{IdempotencyContext, idempotent};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{app::Shop, book::Book, bounded::Bounded, caller::CallerName, table::Row};

pub(crate) fn routes(book: Book) -> Router<Shop> {
    Router::new()
        .route("/orders", post(create).get(list))
        .route("/orders/{id}", get(read))
        .route("/orders/{id}/cancel", post(cancel))
        .layer(Extension(Arc::new(book)))
}

/// With this one attribute a client can safely send its request again.
#[idempotent]
async fn create(
    State(shop): State<Shop>,
    Extension(book): Extension<Arc<Book>>,
    Extension(caller): Extension<CallerName>,
    context: IdempotencyContext,
    Json(new): Json<NewOrder>,
) -> Result<Created, Failure> {
    let order = new.accept(&shop, caller, &context).await?;
    Ok(created(book.insert(order)?))
}

/// The attribute also works without a body in the request or the response.
#[idempotent]
async fn cancel(
    Extension(book): Extension<Arc<Book>>,
    Path(id): Path<usize>,
) -> Result<StatusCode, Failure> {
    if book.cancel(id)? {
        Ok(StatusCode::NO_CONTENT)
    } else {
        Err(Failure::Unknown)
    }
}

/// Lists the orders that were really created.
async fn list(Extension(book): Extension<Arc<Book>>) -> Result<Json<Vec<Row<Order>>>, Failure> {
    Ok(Json(book.all()?))
}

async fn read(
    Extension(book): Extension<Arc<Book>>,
    Path(id): Path<usize>,
) -> Result<Json<Row<Order>>, Failure> {
    book.find(id)?.map(Json).ok_or(Failure::Unknown)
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
        tokio::time::sleep(Duration::from_millis(self.delay_ms.get())).await;
        if shop.failures.is_due(&self) {
            return Err(Failure::Asked);
        }
        Ok(Order {
            item: self.item,
            quantity: self.quantity,
            caller: caller.0,
            key: context.key().map(|key| key.as_str().to_owned()),
            guarded: context.guarded(),
            copy: shop.copy,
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
    Asked,
    Unknown,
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
            Self::Asked => (
                StatusCode::SERVICE_UNAVAILABLE,
                "failed as asked by `fail_times`; nothing was created",
            )
                .into_response(),
            Self::Unknown => StatusCode::NOT_FOUND.into_response(),
            Self::Book(error) => {
                tracing::error!(%error, "the order book cannot be read or written");
                StatusCode::INTERNAL_SERVER_ERROR.into_response()
            }
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "an order has a time of day")]
fn now_ms() -> u128 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap_or_default().as_millis()
}

/// How often the handler has failed for each body.
#[derive(Default)]
pub(crate) struct Failures(Mutex<HashMap<NewOrder, u32>>);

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
