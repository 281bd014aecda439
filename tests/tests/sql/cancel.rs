//! Callers that give up their commands.

use std::time::Duration;

use idempotent_runtime::store::Token;
use idempotent_tests::{
    postgres::{PostgresDatabase, proxied},
    store::{Commands as _, HOUR, claim, key, record},
    wait::eventually,
};
use tokio::time::timeout;

use super::stores;

#[tokio::test]
async fn a_command_that_was_given_up_leaves_no_open_transaction() {
    let database = PostgresDatabase::new().await;
    let watching = stores::migrated(database.pool(1)).await;
    let (proxy, pool) = proxied(database.url(), 5);
    let store = stores::postgres(pool).await;
    proxy.delay(Duration::from_millis(5));
    for n in 0..125 {
        let (key, token) = (key(n % 7), Token::unique());
        let limit = |step: u64| Duration::from_micros((n * 4 + step) * 7919 % 30_000);
        drop(timeout(limit(0), store.claim(&key, claim(token))).await);
        drop(timeout(limit(1), store.renew(&key, claim(token))).await);
        let completed = store.complete(&key, token, record(10_000), HOUR);
        drop(timeout(limit(2), completed).await);
        drop(timeout(limit(3), store.release(&key, token)).await);
    }
    proxy.pass();
    let open = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()
        AND state LIKE 'idle in transaction%'";
    eventually("no session is in a transaction", async || {
        let open: i64 = sqlx::query_scalar(open).fetch_one(&watching).await.unwrap();
        open == 0
    })
    .await;
    for n in 0..50 {
        let token = Token::unique();
        let completed = store.complete(&key(100 + n), token, record(1), HOUR).await;
        completed.unwrap();
    }
    let seen: i64 = sqlx::query_scalar(
        "SELECT count(*) FROM idempotency_records WHERE octet_length(record) < 1000",
    )
    .fetch_one(&watching)
    .await
    .unwrap();
    assert_eq!(seen, 50, "other connections see all writes");
}
