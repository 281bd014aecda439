//! With an encryption key, all claims have the same fingerprint. So only the replica that runs a
//! request can reject a different payload at once.

use std::time::Duration;

use idempotent_tests::{
    http::until,
    service::{Run, Service},
};

pub(crate) async fn another_body_is_in_flight_only_on_another_replica(service: Service) {
    let service = service.with_long_lease();
    let one = service.replica().next_run(Run::new().delay_ms(60_000));
    let two = service.replica_with(service.settings.clone().wait(Duration::from_millis(100)));
    let first = one.spawn("/", "tea");
    until(|| service.runs.count() == 1).await;
    let local = one.send("/", "coffee").await;
    assert_eq!(local.problem(), "urn:idempotency:key-reused");
    let remote = two.send("/", "coffee").await;
    assert_eq!(remote.problem(), "urn:idempotency:in-flight");
    assert_eq!(service.runs.count(), 1);
    first.abort();
}

pub(crate) async fn another_body_waits_on_another_replica_and_is_then_rejected(service: Service) {
    let one = service.replica().next_run(Run::new().delay_ms(1000));
    let first = one.spawn("/", "tea");
    until(|| service.runs.count() == 1).await;
    let other = service.replica().send("/", "coffee").await;
    assert_eq!(other.problem(), "urn:idempotency:key-reused");
    assert_eq!(service.effects.count(), 1, "the duplicate did not wait");
    first.await.unwrap().assert_fresh(201);
    assert_eq!(service.runs.count(), 1);
}

pub(crate) async fn another_body_runs_on_another_replica_if_the_first_request_fails(
    service: Service,
) {
    let failure = Run::new().delay_ms(1000).status(502);
    let one = service.replica().next_run(failure);
    let first = one.spawn("/", "tea");
    until(|| service.runs.count() == 1).await;
    let other = service.replica().send("/", "coffee").await;
    other.assert_fresh(201);
    first.await.unwrap().assert_fresh(502);
    one.send("/", "coffee").await.assert_replayed(201);
}
