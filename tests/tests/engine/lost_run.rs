//! `on_lost_run = "unknown"`: a run that may have taken effect is not repeated.

use idempotent_runtime::testing::{Fault, Operation};
use idempotent_tests::{
    http::{
        Outcome::{self, Fresh},
        until,
    },
    service::{LEASE, Run, Service},
    store::HOUR,
};
use tokio::time::sleep;

use super::millis;

#[tokio::test(start_paused = true)]
async fn after_the_death_of_a_replica_retries_are_rejected() {
    let mut service = Service::default();
    service.settings = service.settings.retention(HOUR);
    let (one, two) = (
        service.replica().next_run(Run::new().delay_ms(60_000)),
        service.replica(),
    );
    let died = one.spawn("/unknown", "x");
    until(|| service.runs.count() == 1).await;
    one.link.down(Fault::Hang);
    died.abort();
    sleep(LEASE + millis(100)).await;
    let reply = two.send("/unknown", "x").await;
    assert_eq!(reply.status, 409);
    assert_eq!(reply.problem(), "urn:idempotency:outcome-unknown");
    assert!(!reply.headers.contains_key("retry-after"));
    let other = two.send("/unknown", "another body").await;
    assert_eq!(other.problem(), "urn:idempotency:key-reused");
    // A journal does not expire with the retention.
    sleep(HOUR).await;
    two.send("/unknown", "x").await.assert_fresh(409);
    assert_eq!(service.runs.count(), 1);
}

/// The replica was only cut off for longer than its lease.
#[tokio::test(start_paused = true)]
async fn the_outcome_is_known_when_the_replica_is_connected_again() {
    for status in [201, 502] {
        let service = Service::default();
        let (one, two) = (
            service
                .replica()
                .next_run(Run::new().delay_ms(5000).status(status)),
            service.replica(),
        );
        let first = one.spawn("/unknown", "x");
        until(|| service.runs.count() == 1).await;
        one.link.down(Fault::Fail);
        sleep(LEASE + millis(100)).await;
        let early = two.send("/unknown", "x").await;
        assert_eq!(early.problem(), "urn:idempotency:outcome-unknown");
        one.link.heal();
        let first = first.await.unwrap();
        first.assert_fresh(status);
        sleep(millis(100)).await;
        let late = two.send("/unknown", "x").await;
        assert_eq!(late.outcome(), Outcome::new(201, status == 201));
        assert_eq!(service.effects.count(), 1);
    }
}

/// The connection breaks before the claim is answered. Its copy is answered at once, and the
/// handler fails.
#[tokio::test(start_paused = true)]
async fn a_claim_that_arrives_after_its_release_is_released_again() {
    let service = Service::default();
    let (one, two) = (
        service.replica().next_run(Run::new().status(502)),
        service.replica(),
    );
    one.link.next(Operation::Claim, Fault::Late(millis(200)));
    assert_eq!(one.send("/unknown", "x").await.status, 502);
    sleep(LEASE + millis(300)).await;
    two.send("/unknown", "x").await.assert_fresh(201);
}

/// A renewal gets no answer, and arrives after the handler has failed or panicked. A panic is an
/// unknown outcome.
#[tokio::test(start_paused = true)]
async fn a_renewal_that_arrives_after_the_run_does_not_change_its_outcome() {
    for (run, retry) in [(Run::new().status(502), 201), (Run::new().panics(), 409)] {
        let service = Service::default();
        let (one, two) = (
            service.replica().next_run(run.delay_ms(1500)),
            service.replica(),
        );
        one.link.next(Operation::Renew, Fault::Late(millis(1000)));
        drop(one.spawn("/unknown", "x").await);
        assert!(one.link.seen(Operation::Renew) > 1);
        sleep(LEASE * 3).await;
        assert_eq!(
            two.send("/unknown", "x").await.outcome(),
            Fresh(retry),
            "{run:?}"
        );
    }
}

/// The record is written long after the lease.
#[tokio::test(start_paused = true)]
async fn a_response_that_is_stored_late_is_replayed() {
    let service = Service::default();
    let (one, two) = (
        service.replica().next_run(Run::new().delay_ms(1000)),
        service.replica(),
    );
    let first = one.spawn("/unknown", "x");
    until(|| service.runs.count() == 1).await;
    one.link.down(Fault::Fail);
    let first = first.await.unwrap();
    sleep(LEASE * 5).await;
    let early = two.send("/unknown", "x").await;
    assert_eq!(early.problem(), "urn:idempotency:outcome-unknown");
    one.link.heal();
    sleep(millis(2000)).await;
    let late = two.send("/unknown", "x").await;
    late.assert_replayed(201);
    assert_eq!(late.body, first.body);
}
