//! The queries of the example, in an order that only a stalled database produces.

#[expect(dead_code, reason = "the routes use the rest")]
#[path = "../../../../examples/payments/hosted-checkout/orders.rs"]
mod orders;

mod stripe {
    pub(crate) struct Session {
        pub(crate) id: String,
        pub(crate) url: String,
    }
}

use idempotent_tests::postgres::PostgresDatabase;

use self::{orders::Orders, stripe::Session};
use super::shop::SCHEMA;

#[tokio::test]
async fn a_write_that_lands_after_later_steps_changes_nothing() {
    let database = PostgresDatabase::new().await;
    let pool = database.pool(1);
    let rows = "INSERT INTO customers (token_digest) VALUES ('');
        INSERT INTO orders (customer, item, cents) VALUES (1, 'tea', 500), (1, 'tea', 500)";
    sqlx::raw_sql(SCHEMA).execute(&pool).await.unwrap();
    sqlx::raw_sql(rows).execute(&pool).await.unwrap();
    let orders = Orders { pool };
    let insert = async |id: &str| {
        let (id, url) = (id.to_owned(), String::new());
        let session = Session { id, url };
        orders.insert_session(1, &session).await.unwrap();
    };

    insert("expired").await;
    orders.close_session("expired").await.unwrap();
    insert("paid").await;
    assert!(orders.mark_paid(1).await.unwrap());
    orders.mark_shipped(1).await.unwrap();
    orders.close_session("expired").await.unwrap();
    insert("of a slow click").await;
    orders.mark_paid(1).await.unwrap();
    assert!(!orders.mark_cancelled(1).await.unwrap());
    let order = orders.find(1, 1).await.unwrap().unwrap();
    assert_eq!(order.state, "shipped");
    assert_eq!(order.session.unwrap().id, "paid");

    assert!(orders.mark_cancelled(2).await.unwrap());
    assert!(!orders.mark_paid(2).await.unwrap());
    orders.mark_refunded(2).await.unwrap();
    orders.mark_paid(2).await.unwrap();
    orders.mark_cancelled(2).await.unwrap();
    assert_eq!(orders.find(1, 2).await.unwrap().unwrap().state, "refunded");

    assert!(orders.mark_paid(3).await.is_err(), "a missing row");
    assert!(orders.close_session("missing").await.is_err());
}
