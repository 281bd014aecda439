//! The orders, which must never be created twice.

use std::sync::Arc;

use axum::{
    Extension, Json, Router,
    extract::{Path, State},
    http::StatusCode,
    routing::{get, post},
};
use idempotent_runtime::{IdempotencyContext, idempotent};

use crate::{
    book::Book,
    caller::CallerName,
    model::{Created, Failure, NewOrder, Order, Shop, created},
    table::Row,
};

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
        Err(Failure::NotFound)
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
    book.find(id)?.map(Json).ok_or(Failure::NotFound)
}
