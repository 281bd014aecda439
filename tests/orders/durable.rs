//! The same handlers as in [`orders`](crate::orders), with a database. No order is created twice,
//! even if the program is killed between the write and the response.

use axum::{
    Extension, Json, Router,
    extract::{Path, State},
    http::StatusCode,
    routing::{get, post},
};
use idempotent_runtime::{IdempotencyContext, Tx, idempotent};
use sqlx::Pool;

use crate::{
    caller::CallerName,
    model::{Created, Failure, NewOrder, Order, Shop, created},
    sql::Orders,
    table::Row,
};

pub(crate) async fn routes<DB: Orders>(pool: Pool<DB>) -> Result<Router<Shop>, sqlx::Error> {
    DB::create_table(&mut *pool.acquire().await?).await?;
    Ok(Router::new()
        .route("/orders", post(create::<DB>).get(list::<DB>))
        .route("/orders/{id}", get(read::<DB>))
        .route("/orders/{id}/cancel", post(cancel::<DB>))
        .layer(Extension(pool)))
}

/// The handler writes the order through `tx`. The order and the record of the response are
/// committed together, so a crash leaves both or none.
///
/// A service with one database needs no type parameter: it uses `Tx<Postgres>`.
#[idempotent(transaction)]
async fn create<DB: Orders>(
    State(shop): State<Shop>,
    Extension(caller): Extension<CallerName>,
    context: IdempotencyContext,
    mut tx: Tx<DB>,
    Json(new): Json<NewOrder>,
) -> Result<Created, Failure> {
    let fields = new.accept(&shop, caller, &context).await?;
    let id = DB::insert(&mut tx, &fields).await?;
    Ok(created(Row { id, fields }))
}

/// An error response rolls the transaction back.
#[idempotent(transaction)]
async fn cancel<DB: Orders>(Path(id): Path<usize>, mut tx: Tx<DB>) -> Result<StatusCode, Failure> {
    if DB::cancel(&mut tx, id).await? {
        Ok(StatusCode::NO_CONTENT)
    } else {
        Err(Failure::NotFound)
    }
}

/// Reads need no transaction, so this handler takes a connection from the pool.
async fn list<DB: Orders>(
    Extension(pool): Extension<Pool<DB>>,
) -> Result<Json<Vec<Row<Order>>>, Failure> {
    Ok(Json(DB::all(&mut *pool.acquire().await?).await?))
}

async fn read<DB: Orders>(
    Extension(pool): Extension<Pool<DB>>,
    Path(id): Path<usize>,
) -> Result<Json<Row<Order>>, Failure> {
    let found = DB::find(&mut *pool.acquire().await?, id).await?;
    found.map(Json).ok_or(Failure::NotFound)
}
