//! A client disconnects while the store answers its claim.

use std::time::Duration;

use futures_util::{FutureExt as _, future::join_all};
use idempotent_runtime::testing::{Fault, Operation};
use idempotent_tests::{
    http::{Outcome, hang_up, keyed, send},
    service::{Replica, Service},
};
use tokio::{
    task::unconstrained,
    time::{Instant, sleep, timeout},
};

use super::millis;

const ROUND_TRIP: Duration = Duration::from_millis(95);
const STORE_TIMEOUT: Duration = Duration::from_secs(1);

/// Its duplicates do not wait for a running request.
fn distant_replica() -> Replica {
    let service = Service::default();
    let settings = service.settings.clone().store_timeout(STORE_TIMEOUT);
    let replica = service.replica_with(settings.wait(Duration::ZERO));
    for operation in [Operation::Claim, Operation::Release] {
        let delay = Fault::DelayReply(ROUND_TRIP);
        replica.link.always(operation, delay);
    }
    replica
}

/// Leaves releases of other keys in the retry queue.
fn fill_retry_queue(replica: &Replica, releases: usize) {
    for key in 0..releases {
        let request = send(&replica.app, keyed("/", &key.to_string(), "x"));
        assert!(unconstrained(request).now_or_never().is_none());
    }
}

/// Retries the key `k` every 10 ms for a second. Each client waits at most for `patience`.
async fn flood(replica: &Replica, patience: Duration) {
    let retries = (0..100).map(async |number| {
        sleep(millis(10) * number).await;
        drop(timeout(patience, replica.send("/", "x")).await);
    });
    join_all(retries).await;
}

#[tokio::test(start_paused = true)]
async fn clients_that_disconnect_cause_no_more_claims_than_clients_that_stay() {
    for (patience, releases) in [(Duration::from_mins(1), 0), (millis(5), 10)] {
        let replica = distant_replica();
        replica.send("/", "x").await.assert_fresh(201);
        let claims = replica.link.seen(Operation::Claim);
        let delay = Fault::DelayReply(millis(90));
        replica.link.always(Operation::Release, delay);
        flood(&replica, patience).await;
        assert_eq!(replica.link.seen(Operation::Claim) - claims, 10);
        assert_eq!(replica.link.seen(Operation::Release), releases);
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "much-time"), ignore = "takes seconds")]
async fn a_full_retry_queue_does_not_let_each_client_that_disconnects_send_a_claim() {
    let replica = distant_replica();
    replica.send("/", "x").await.assert_fresh(201);
    fill_retry_queue(&replica, 11_000);
    let claims = replica.link.seen(Operation::Claim);
    flood(&replica, millis(5)).await;
    assert_eq!(replica.link.seen(Operation::Claim) - claims, 1);
}

#[tokio::test(start_paused = true)]
async fn the_answer_to_the_release_is_the_replay_of_the_retry() {
    let replica = distant_replica();
    replica.send("/", "x").await.assert_fresh(201);
    hang_up(&replica.app, keyed("/", "k", "x"), millis(5)).await;
    let began = Instant::now();
    replica.send("/", "x").await.assert_replayed(201);
    assert_eq!(began.elapsed(), ROUND_TRIP);
}

#[tokio::test(start_paused = true)]
async fn a_retry_runs_after_the_release_whatever_has_become_of_the_first_claim() {
    for first_claim in [Fault::DelayReply(ROUND_TRIP), Fault::Hang] {
        let replica = distant_replica();
        replica.link.next(Operation::Claim, first_claim);
        hang_up(&replica.app, keyed("/", "k", "x"), millis(5)).await;
        let began = Instant::now();
        let retry = replica.send("/", "x").await;
        assert_eq!(
            (retry.outcome(), began.elapsed()),
            (Outcome::Fresh(201), 2 * ROUND_TRIP),
            "{first_claim:?}"
        );
    }
}

/// The releases of the others need about three seconds.
#[tokio::test(start_paused = true)]
async fn the_releases_of_other_clients_delay_a_replay_by_at_most_the_store_timeout() {
    let replica = distant_replica();
    replica.send("/", "x").await.assert_fresh(201);
    fill_retry_queue(&replica, 1000);
    hang_up(&replica.app, keyed("/", "k", "x"), millis(5)).await;
    let began = Instant::now();
    replica.send("/", "x").await.assert_replayed(201);
    assert_eq!(began.elapsed(), STORE_TIMEOUT + ROUND_TRIP);
}
