//! The writes of an order's workflow. Each is committed together with its step, so it happens once.
//! An update uses `fetch_one`, so that a missing row is an error.

use idempotent_runtime::Tx;
use serde::{Deserialize, Serialize};
use sqlx::Postgres;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Order {
    pub(crate) id: i64,
    pub(crate) cents: i64,
}

/// Creates an order at the current price, and takes its item from the stock. Returns `None` if the
/// item is sold out.
pub(crate) async fn reserve(
    tx: &mut Tx<Postgres>,
    customer: i64,
    item: &str,
) -> sqlx::Result<Option<Order>> {
    let row = sqlx::query_as(
        "INSERT INTO orders (customer, item, cents)
         SELECT $1, item, cents FROM products WHERE item = $2 AND stock > 0 FOR NO KEY UPDATE
         RETURNING id, cents",
    )
    .bind(customer)
    .bind(item)
    .fetch_optional(&mut **tx)
    .await?;
    let Some((id, cents)) = row else {
        return Ok(None);
    };
    sqlx::query("UPDATE products SET stock = stock - 1 WHERE item = $1")
        .bind(item)
        .execute(&mut **tx)
        .await?;
    Ok(Some(Order { id, cents }))
}

impl Order {
    pub(crate) async fn link(self, tx: &mut Tx<Postgres>, intent: &str) -> sqlx::Result<()> {
        sqlx::query("UPDATE orders SET payment_intent = $2 WHERE id = $1 RETURNING id")
            .bind(self.id)
            .bind(intent)
            .fetch_one(&mut **tx)
            .await?;
        Ok(())
    }

    pub(crate) async fn set_state(self, tx: &mut Tx<Postgres>, state: &str) -> sqlx::Result<()> {
        sqlx::query("UPDATE orders SET state = $2 WHERE id = $1 RETURNING id")
            .bind(self.id)
            .bind(state)
            .fetch_one(&mut **tx)
            .await?;
        Ok(())
    }

    pub(crate) async fn end_unpaid(self, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
        self.restock(tx, "unpaid", 0).await
    }

    pub(crate) async fn end_refunded(self, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
        self.restock(tx, "refunded", self.cents).await
    }

    /// Ends the order, and puts its item back into the stock.
    async fn restock(self, tx: &mut Tx<Postgres>, state: &str, refunded: i64) -> sqlx::Result<()> {
        sqlx::query(
            "WITH ended AS (
                 UPDATE orders SET state = $2, refunded_cents = $3 WHERE id = $1 RETURNING item
             )
             UPDATE products SET stock = stock + 1 FROM ended WHERE products.item = ended.item
             RETURNING stock",
        )
        .bind(self.id)
        .bind(state)
        .bind(refunded)
        .fetch_one(&mut **tx)
        .await?;
        Ok(())
    }
}
