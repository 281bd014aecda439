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

use super::editable_database::EditableDatabase;

on_both! {
    after_the_clock_was_set_back_a_lost_claim_blocks_its_key_for_one_lease
    after_the_clock_was_set_back_a_running_request_keeps_its_key
}

const LEASE: Duration = Duration::from_secs(1);

fn replica(database: &EditableDatabase) -> Replica {
    database
        .service
        .replica_with(Settings::default().lease(LEASE))
}

/// Sends a request whose replica dies while the handler is running. Then the clock is set back.
async fn lose_a_run(database: &EditableDatabase) {
    let dying = replica(database).next_run(Run::new().delay_ms(60_000));
    let lost = dying.spawn("/", "x");
    until(|| database.service.runs.count() == 1).await;
    dying.link.down(Fault::Hang);
    lost.abort();
    set_clock_back(database).await;
}

async fn set_clock_back(database: &EditableDatabase) {
    for column in ["leased_until", "expires_at"] {
        let postgres = format!("{column} + interval '1 hour'");
        database
            .set(column, &postgres, &format!("{column} + 3600000"))
            .await;
    }
}

async fn after_the_clock_was_set_back_a_lost_claim_blocks_its_key_for_one_lease(
    database: EditableDatabase,
) {
    lose_a_run(&database).await;
    let start = Instant::now();
    replica(&database).send("/", "x").await.assert_fresh(201);
    let waited = start.elapsed();
    assert!(
        (LEASE / 2..LEASE * 4).contains(&waited),
        "the retry ran after {waited:?}"
    );
}

async fn after_the_clock_was_set_back_a_running_request_keeps_its_key(database: EditableDatabase) {
    let first = replica(&database)
        .next_run(Run::new().delay_ms(2500))
        .spawn("/", "x");
    until(|| database.service.runs.count() == 1).await;
    set_clock_back(&database).await;
    replica(&database).send("/", "x").await.assert_replayed(201);
    first.await.unwrap().assert_fresh(201);
    assert_eq!(database.service.runs.count(), 1);
}
