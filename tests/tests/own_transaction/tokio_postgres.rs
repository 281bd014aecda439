//! The statement with `tokio-postgres`. `guide.rs` tests sqlx 0.8, and the example `diesel` tests Diesel.

use idempotent_runtime::IdempotencyContext;
use idempotent_tests::postgres::steal_claims_on_insert;
use tokio_postgres::NoTls;

use crate::shop::{Outcome, Shop, created};

async fn place(url: String, context: IdempotencyContext) -> Outcome {
    let (mut client, connection) = tokio_postgres::connect(&url, NoTls).await?;
    tokio::spawn(connection);
    let tx = client.transaction().await?;
    let insert = "INSERT INTO orders (item) VALUES ('tea') RETURNING id";
    let id = tx.query_one(insert, &[]).await?.get(0);
    let record = context.prepare_record(created(id))?;
    tx.execute(record.sql(), &[&record.value()]).await?;
    tx.commit().await?;
    Ok(record)
}

#[tokio::test]
async fn it_commits_only_with_its_claim() {
    let shop = Shop::new().await;
    let url = shop.database.url().to_owned();
    let replica = shop.replica(move |attempt| place(url.clone(), attempt.context));
    let replica = replica.await;
    replica.order().await.assert_fresh(201);
    replica.order().await.assert_replayed(201);
    steal_claims_on_insert(&shop.database, "orders").await;
    replica.send("lost", "tea").await.assert_fresh(502);
    assert_eq!(shop.order_ids().await, [1]);
}
