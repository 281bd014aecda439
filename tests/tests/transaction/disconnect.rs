//! Clients that leave.

use std::time::Duration;

use idempotent_tests::http::{hang_up, until};

use crate::{
    on_both,
    shop::{Database, Shop, order},
};

on_both! {
    a_transaction_is_committed_although_its_client_has_left
    no_transaction_stays_open_whenever_a_client_leaves
}

async fn a_transaction_is_committed_although_its_client_has_left(shop: Shop) {
    let request = order("k", "tea", "succeed", 250);
    hang_up(&shop.app, request, Duration::from_millis(100)).await;
    let body = order("k", "tea", "succeed", 250);
    let again = idempotent_tests::http::send(&shop.app, body).await;
    again.assert_replayed(201);
    assert_eq!((shop.rows("tea").await, shop.runs.count()), (1, 1));
}

async fn no_transaction_stays_open_whenever_a_client_leaves(shop: Shop) {
    for number in 0_u32..40 {
        let request = order(&format!("k{number}"), "tea", "succeed", 5);
        let limit = Duration::from_micros(150) * number;
        let sent = tokio::time::timeout(limit, idempotent_tests::http::send(&shop.app, request));
        drop(sent.await);
    }
    shop.runtime.drain(Duration::from_secs(20)).await.unwrap();
    let ran = shop.runs.count();
    until(|| shop.runtime.in_flight() == 0).await;
    assert_eq!(shop.rows("tea").await, i64::try_from(ran).unwrap());
    if let Database::Postgres(pool) = &shop.database {
        let open = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND state LIKE 'idle in transaction%'";
        let open: i64 = sqlx::query_scalar(open).fetch_one(pool).await.unwrap();
        assert_eq!(open, 0);
    }
    for number in 0..15 {
        let reply = shop
            .order(&format!("next-{number}"), "next", "succeed")
            .await;
        reply.assert_fresh(201);
    }
}
