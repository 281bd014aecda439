//! The clock of the database is set back by an hour. The tests move the times in the rows into the
//! future instead.

use std::time::Duration;

use idempotent_runtime::{Settings, testing::Fault};
use idempotent_tests::{
    http::until,
    on_both,
    service::{Replica, Run},
};
use tokio::time::Instant;

use super::shop::Shop;

on_both! {
    after_the_clock_was_set_back_a_lost_claim_blocks_its_key_for_one_lease
    after_the_clock_was_set_back_a_running_request_keeps_its_key
}

const LEASE: Duration = Duration::from_secs(1);

fn replica(shop: &Shop) -> Replica {
    shop.service.replica_with(Settings::default().lease(LEASE))
}

/// Sends a request whose replica dies while the handler is running. Then the clock is set back.
async fn lose_a_run(shop: &Shop) {
    let dying = replica(shop).next_run(Run::new().delay_ms(60_000));
    let lost = dying.spawn("/", "x");
    until(|| shop.service.runs.count() == 1).await;
    dying.link.down(Fault::Hang);
    lost.abort();
    set_clock_back(shop).await;
}

async fn set_clock_back(shop: &Shop) {
    for column in ["leased_until", "expires_at"] {
        let postgres = format!("{column} + interval '1 hour'");
        shop.set(column, &postgres, &format!("{column} + 3600000"))
            .await;
    }
}

async fn after_the_clock_was_set_back_a_lost_claim_blocks_its_key_for_one_lease(shop: Shop) {
    lose_a_run(&shop).await;
    let start = Instant::now();
    replica(&shop).send("/", "x").await.assert_fresh(201);
    let waited = start.elapsed();
    assert!(
        (LEASE / 2..LEASE * 4).contains(&waited),
        "the retry ran after {waited:?}"
    );
}

async fn after_the_clock_was_set_back_a_running_request_keeps_its_key(shop: Shop) {
    let first = replica(&shop)
        .next_run(Run::new().delay_ms(2500))
        .spawn("/", "x");
    until(|| shop.service.runs.count() == 1).await;
    set_clock_back(&shop).await;
    replica(&shop).send("/", "x").await.assert_replayed(201);
    first.await.unwrap().assert_fresh(201);
    assert_eq!(shop.service.runs.count(), 1);
}
