//! The writes of an order's workflow. Each is committed together with its step, so it happens once.

use idempotent_runtime::Tx;
use serde::{Deserialize, Serialize};
use sqlx::Postgres;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Order {
    pub(crate) id: i64,
    pub(crate) cents: i64,
}

/// Creates an order at the current price, and takes its item from the stock. Returns `None` if the
/// item is sold out, or if the invoice has an order already.
pub(crate) async fn reserve(
    tx: &mut Tx<Postgres>,
    customer: i64,
    item: &str,
    invoice: Option<&str>,
) -> sqlx::Result<Option<Order>> {
    let row = sqlx::query_as(
        "INSERT INTO orders (customer, item, cents, invoice)
         SELECT $1, item, cents, $3 FROM products WHERE item = $2 AND stock > 0 FOR NO KEY UPDATE
         ON CONFLICT (invoice) DO NOTHING
         RETURNING id, cents",
    )
    .bind(customer)
    .bind(item)
    .bind(invoice)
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
        sqlx::query("UPDATE orders SET payment_intent = $2 WHERE id = $1")
            .bind(self.id)
            .bind(intent)
            .execute(&mut **tx)
            .await?;
        Ok(())
    }

    pub(crate) async fn set_state(self, tx: &mut Tx<Postgres>, state: &str) -> sqlx::Result<()> {
        sqlx::query("UPDATE orders SET state = $2 WHERE id = $1")
            .bind(self.id)
            .bind(state)
            .execute(&mut **tx)
            .await?;
        Ok(())
    }

    pub(crate) async fn release_unpaid(self, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
        self.release(tx, "unpaid", 0).await
    }

    pub(crate) async fn release_refunded(self, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
        self.release(tx, "refunded", self.cents).await
    }

    /// Ends the order, and puts its item back into the stock.
    async fn release(self, tx: &mut Tx<Postgres>, state: &str, refunded: i64) -> sqlx::Result<()> {
        sqlx::query(
            "WITH ended AS (
                 UPDATE orders SET state = $2, refunded_cents = $3 WHERE id = $1 RETURNING item
             )
             UPDATE products SET stock = stock + 1 FROM ended WHERE products.item = ended.item",
        )
        .bind(self.id)
        .bind(state)
        .bind(refunded)
        .execute(&mut **tx)
        .await?;
        Ok(())
    }
}
