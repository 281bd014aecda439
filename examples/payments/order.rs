//! What the workflow writes to the shop's database.

use idempotent_runtime::Tx;
use serde::{Deserialize, Serialize};
use sqlx::{Sqlite, query, query_as, query_scalar};

/// A copy of the cart. So what was paid for is shipped, even if the cart changes.
#[derive(Serialize, Deserialize)]
pub(crate) struct Order {
    pub(crate) id: i64,
    cart: i64,
    pub(crate) customer: String,
    item: String,
    pub(crate) quantity: i64,
    pub(crate) total: i64,
}

/// Takes the cart, so that a second key cannot buy it, and reserves its stock.
///
/// Returns `None` if the cart is taken, is sold out, or does not cost `total`. An `Err` would mean
/// "try again later".
pub(crate) async fn reserve(
    tx: &mut Tx<Sqlite>,
    customer: &str,
    cart: i64,
    total: i64,
) -> sqlx::Result<Option<Order>> {
    let content: Option<(String, i64)> = query_as(
        "UPDATE carts SET is_taken = true WHERE id = $1 AND customer = $2 AND NOT is_taken
         RETURNING item, quantity",
    )
    .bind(cart)
    .bind(customer)
    .fetch_optional(&mut **tx)
    .await?;
    let Some((item, quantity)) = content else {
        return Ok(None);
    };

    let reserved = query(
        "UPDATE products SET stock = stock - $2
         WHERE item = $1 AND stock >= $2 AND price * $2 = $3",
    )
    .bind(&item)
    .bind(quantity)
    .bind(total)
    .execute(&mut **tx)
    .await?;
    if reserved.rows_affected() == 0 {
        // `Ok(None)` commits too.
        return_cart(tx, cart).await?;
        return Ok(None);
    }

    let id = query_scalar(
        "INSERT INTO orders (cart, customer, item, quantity, total) VALUES ($1, $2, $3, $4, $5)
         RETURNING id",
    )
    .bind(cart)
    .bind(customer)
    .bind(&item)
    .bind(quantity)
    .bind(total)
    .fetch_one(&mut **tx)
    .await?;
    Ok(Some(Order {
        id,
        cart,
        customer: customer.to_owned(),
        item,
        quantity,
        total,
    }))
}

/// Returns the stock and the cart, so that the customer can try again with a new key.
pub(crate) async fn release(tx: &mut Tx<Sqlite>, order: &Order, state: &str) -> sqlx::Result<()> {
    query("UPDATE products SET stock = stock + $2 WHERE item = $1")
        .bind(&order.item)
        .bind(order.quantity)
        .execute(&mut **tx)
        .await?;
    return_cart(tx, order.cart).await?;
    set_state(tx, order, state).await
}

pub(crate) async fn set_state(tx: &mut Tx<Sqlite>, order: &Order, state: &str) -> sqlx::Result<()> {
    query("UPDATE orders SET state = $2 WHERE id = $1")
        .bind(order.id)
        .bind(state)
        .execute(&mut **tx)
        .await?;
    Ok(())
}

async fn return_cart(tx: &mut Tx<Sqlite>, cart: i64) -> sqlx::Result<()> {
    query("UPDATE carts SET is_taken = false WHERE id = $1")
        .bind(cart)
        .execute(&mut **tx)
        .await?;
    Ok(())
}
