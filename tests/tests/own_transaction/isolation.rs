//! Transactions above `READ COMMITTED`.

use futures_util::future::join_all;
use idempotent_tests::{postgres::PostgresDatabase, wait::eventually};

use crate::shop::{Paused, Shop, pause_before_statement};

const LEVELS: [&str; 2] = ["repeatable read", "serializable"];

#[tokio::test]
async fn requests_with_different_keys_do_not_conflict() {
    for level in LEVELS {
        let shop = Shop::on(PostgresDatabase::isolated(level).await).await;
        let replica = &shop.good_replica().await;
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
