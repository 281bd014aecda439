//! Handlers that insert one row in PostgreSQL.

use std::{convert::Infallible, time::Duration};

use axum::{
    Json,
    extract::State,
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use idempotent_runtime::{
    BoxError, IdempotencyContext, PreparedRecord, Tx, idempotent,
    workflow::{CallSafety, Steps, Workflow},
};
use serde::{Deserialize, Serialize};
use sqlx::{AssertSqlSafe, PgConnection, PgPool, Postgres};

#[derive(Deserialize)]
pub(crate) struct CreateOrder {
    item: String,
}

#[derive(Serialize)]
pub(crate) struct Order {
    id: i64,
    item: String,
}

type Created = (StatusCode, Json<Order>);

/// Sends one statement, without `BEGIN` and `COMMIT`.
pub(crate) async fn bare(State(pool): State<PgPool>, Json(order): Json<CreateOrder>) -> Created {
    let mut connection = pool.acquire().await.expect("a connection");
    let order = insert(&mut connection, order.item).await;
    (StatusCode::CREATED, Json(order))
}

#[idempotent]
pub(crate) async fn guarded(pool: State<PgPool>, order: Json<CreateOrder>) -> Created {
    bare(pool, order).await
}

#[idempotent(transaction)]
pub(crate) async fn transactional(mut tx: Tx<Postgres>, Json(order): Json<CreateOrder>) -> Created {
    let order = insert(&mut tx, order.item).await;
    (StatusCode::CREATED, Json(order))
}

#[idempotent(own_transaction)]
pub(crate) async fn in_own_transaction(
    State(pool): State<PgPool>,
    context: IdempotencyContext,
    Json(order): Json<CreateOrder>,
) -> PreparedRecord {
    let mut tx = pool.begin().await.expect("a transaction");
    let order = insert(&mut tx, order.item).await;
    let record = context.prepare_record((StatusCode::CREATED, Json(order)));
    let record = record.expect("a statement");
    sqlx::query(AssertSqlSafe(record.sql()))
        .bind(record.value())
        .execute(&mut *tx)
        .await
        .expect("a record");
    tx.commit().await.expect("a commit");
    record
}

#[idempotent(workflow, subject = String::from("customer"))]
pub(crate) async fn pay(Json(order): Json<CreateOrder>) -> Payment {
    Payment { item: order.item }
}

/// Inserts the row, calls a provider that answers at once, and updates the row.
#[derive(Serialize, Deserialize)]
pub(crate) struct Payment {
    item: String,
}

impl Workflow for Payment {
    const NAME: &str = "payment";
    type State = ();
    type Response = Created;

    async fn run(self, (): &(), steps: &mut Steps) -> Result<Created, BoxError> {
        const KEYS: CallSafety = CallSafety::KeyValidFor(Duration::from_hours(24));
        let item = self.item;
        let reserve =
            async |tx: &mut Tx<Postgres>| Ok::<_, Infallible>(insert(tx, item.clone()).await.id);
        let id = steps.transaction("reserve", &item, reserve).await?;
        let charge = async |key: String| Ok::<_, Infallible>(key);
        steps.call("charge", &id, KEYS, charge).await?;
        let confirm = async |tx: &mut Tx<Postgres>| {
            let update = sqlx::query("UPDATE orders SET item = item WHERE id = $1").bind(id);
            update.execute(&mut **tx).await.map(drop)
        };
        steps.transaction("confirm", &id, confirm).await?;
        Ok((StatusCode::CREATED, Json(Order { id, item })))
    }
}

/// The simplest idempotency table. It has no callers, no payload check and no expiry.
pub(crate) async fn by_hand(
    State(pool): State<PgPool>,
    headers: HeaderMap,
    Json(order): Json<CreateOrder>,
) -> Response {
    let key = headers["idempotency-key"].to_str().expect("an ASCII key");
    let mut tx = pool.begin().await.expect("a transaction");
    let claim = sqlx::query("INSERT INTO responses (key) VALUES ($1) ON CONFLICT DO NOTHING")
        .bind(key)
        .execute(&mut *tx)
        .await
        .expect("a claim");
    let body: String = if claim.rows_affected() == 0 {
        sqlx::query_scalar("SELECT body FROM responses WHERE key = $1")
            .bind(key)
            .fetch_one(&mut *tx)
            .await
            .expect("a stored response")
    } else {
        let order = insert(&mut tx, order.item).await;
        let body = serde_json::to_string(&order).expect("JSON");
        sqlx::query("UPDATE responses SET body = $2 WHERE key = $1")
            .bind(key)
            .bind(&body)
            .execute(&mut *tx)
            .await
            .expect("an update");
        body
    };
    tx.commit().await.expect("a commit");
    let content_type = [(header::CONTENT_TYPE, "application/json")];
    (StatusCode::CREATED, content_type, body).into_response()
}

async fn insert(connection: &mut PgConnection, item: String) -> Order {
    let id: i64 = sqlx::query_scalar("INSERT INTO orders (item) VALUES ($1) RETURNING id")
        .bind(&item)
        .fetch_one(connection)
        .await
        .expect("a row");
    Order { id, item }
}
