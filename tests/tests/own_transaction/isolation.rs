//! Transactions above `READ COMMITTED`.

use futures_util::future::join_all;
use idempotent_runtime::IdempotencyRuntime;
use idempotent_tests::{postgres::PostgresDatabase, wait::eventually};
use sqlx::PgPool;

use crate::shop::{Attempt, Paused, Replica, Shop, pause_before_statement};

const LEVELS: [&str; 2] = ["repeatable read", "serializable"];

async fn runtime_with_store_at(level: &str, shop: &Shop) -> IdempotencyRuntime {
    let role = shop.database.create_role("LOGIN").await;
    shop.execute(&format!(
        "GRANT ALL ON idempotency_records TO {role};
        ALTER ROLE {role} SET default_transaction_isolation = '{level}'"
    ))
    .await;
    let pool = PgPool::connect_lazy(&shop.database.url_as(&role)).unwrap();
    shop.runtime_on(pool).await
}

#[tokio::test]
async fn requests_with_different_keys_do_not_conflict() {
    for (level, store_level) in [
        ("repeatable read", "repeatable read"),
        ("serializable", "read committed"),
    ] {
        let shop = Shop::on(PostgresDatabase::isolated(level).await).await;
        let runtime = runtime_with_store_at(store_level, &shop).await;
        let replica = &Replica::new(runtime, shop.pool.clone(), Attempt::place);
        let client = async |client| {
            for request in 0..20 {
                let key = format!("{client}-{request}");
                replica.send(&key, "tea").await.assert_fresh(201);
            }
        };
        join_all((0..10).map(client)).await;
        assert_eq!(shop.order_ids().await.len(), 200, "{level}");
    }
}

/// The guide states this limit, and how to avoid it.
#[tokio::test]
async fn only_a_serializable_store_conflicts_with_the_transaction_of_another_key() {
    for (store_level, status, orders) in [("read committed", 201, 3), ("serializable", 502, 2)] {
        let shop = Shop::on(PostgresDatabase::isolated("serializable").await).await;
        let runtime = runtime_with_store_at(store_level, &shop).await;
        let first = Paused::start_in(runtime.clone(), &shop, async |attempt, pause| {
            let (mut tx, id) = attempt.insert().await?;
            sqlx::query("SELECT FROM orders").execute(&mut *tx).await?;
            pause.here().await;
            let record = attempt.record(&mut tx, id).await?;
            tx.commit().await?;
            Ok(record)
        })
        .await;
        // PostgreSQL aborts a transaction that has two conflicts. The next request changes what the
        // handler has read. The claim after that reads the index page that the handler will write.
        let replica = Replica::new(runtime, shop.pool.clone(), Attempt::place);
        replica.send("second", "tea").await.assert_fresh(201);
        replica.send("third", "tea").await.assert_fresh(201);
        first.finish().await.assert_fresh(status);
        assert_eq!(shop.order_ids().await.len(), orders, "{store_level}");

        assert_eq!(replica.order().await.status, 201);
        assert_eq!(shop.order_ids().await.len(), 3, "{store_level}");
    }
}

#[tokio::test]
async fn a_conflict_with_a_serializable_store_costs_a_retry_and_writes_nothing_twice() {
    let shop = Shop::on(PostgresDatabase::isolated("serializable").await).await;
    let replica = &shop.good_replica().await;
    let client = async |client| {
        for request in 0..20 {
            let key = format!("{client}-{request}");
            eventually("the request has no conflict", async || {
                let reply = replica.send(&key, "tea").await;
                let is_conflict = reply.text().contains("could not serialize");
                reply.assert_fresh(if is_conflict { 502 } else { 201 });
                !is_conflict
            })
            .await;
        }
    };
    join_all((0..10).map(client)).await;
    assert_eq!(shop.order_ids().await.len(), 200);
}

#[tokio::test]
async fn an_old_snapshot_does_not_hide_that_the_claim_is_lost() {
    for level in LEVELS {
        let shop = Shop::on(PostgresDatabase::isolated(level).await).await;
        let first = Paused::start(&shop, pause_before_statement).await;
        shop.expire_claims().await;
        shop.good_replica().await.order().await.assert_fresh(201);
        assert_eq!(first.finish().await.text(), "2");
        assert_eq!(shop.order_ids().await, [2], "{level}");
    }
}

/// The guide states this limit.
#[tokio::test]
async fn a_renewal_aborts_only_a_transaction_above_read_committed() {
    for (level, status) in [("read committed", 201), (LEVELS[0], 502), (LEVELS[1], 502)] {
        let shop = Shop::on(PostgresDatabase::isolated(level).await).await;
        let shop = shop.with_short_lease();
        let first = Paused::start(&shop, pause_before_statement).await;
        let lease_end = async || {
            let query = "SELECT leased_until::text FROM idempotency_records";
            let lease_end = sqlx::query_scalar::<_, String>(query).fetch_one(&shop.pool);
            lease_end.await.unwrap()
        };
        let first_lease_end = lease_end().await;
        eventually("a renewal", async || lease_end().await != first_lease_end).await;
        first.finish().await.assert_fresh(status);
        let orders = shop.order_ids().await.len();
        assert_eq!(orders, usize::from(status == 201), "{level}");
    }
}
