//! A shutdown waits until nothing is running and nothing is left to write.

use std::time::Duration;

use idempotent_runtime::{
    ErrorKind,
    testing::{Fault, Operation},
};
use idempotent_tests::{
    http::{hang_up, keyed, until},
    service::{LEASE, Run, Service},
};
use tokio::time::Instant;

use super::millis;

#[tokio::test(start_paused = true)]
async fn draining_waits_for_running_handlers_with_and_without_a_client() {
    let service = Service::default();
    let one = service.replica().other_runs(Run::new().delay_ms(2000));
    let waiting = one.spawn_with("/", "a", "x");
    hang_up(&one.app, keyed("/", "b", "x"), millis(100)).await;
    assert_eq!(one.runtime.in_flight(), 2);
    let error = one.runtime.drain(millis(500)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::StillRunning);
    assert!(error.to_string().contains('2'), "{error}");
    one.runtime.drain(Duration::MAX).await.unwrap();
    assert_eq!((service.effects.count(), one.runtime.in_flight()), (2, 0));
    assert_eq!(waiting.await.unwrap().status, 201);
    one.runtime.drain(Duration::MAX).await.unwrap();
}

/// The client leaves before the handler begins. The handler never runs, and the key is free after
/// the drain.
#[tokio::test(start_paused = true)]
async fn draining_waits_for_the_release_of_a_claim_without_a_client() {
    for fault in [Fault::Delay(millis(60)), Fault::DelayReply(millis(60))] {
        let service = Service::default();
        let one = service.replica();
        one.link.next(Operation::Claim, fault);
        one.link.next(Operation::Release, Fault::Delay(millis(60)));
        hang_up(&one.app, keyed("/", "k", "x"), millis(10)).await;
        assert!(one.runtime.drain(millis(20)).await.is_err(), "{fault:?}");
        one.runtime.drain(Duration::MAX).await.unwrap();
        assert_eq!(service.runs.count(), 0, "{fault:?}");
        the_key_is_free(&service).await;
    }
}

#[tokio::test(start_paused = true)]
async fn draining_does_not_wait_for_a_lease_after_a_slow_release() {
    let service = Service::default();
    let one = service.replica().next_run(Run::new().status(502));
    one.link
        .next(Operation::Release, Fault::DelayReply(millis(700)));
    assert_eq!(one.send("/closed", "x").await.status, 502);
    let start = Instant::now();
    one.runtime.drain(Duration::MAX).await.unwrap();
    assert!(start.elapsed() < LEASE / 2, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn draining_waits_for_the_release_after_a_panic() {
    let service = Service::default();
    let one = service
        .replica()
        .next_run(Run::new().delay_ms(500).panics());
    one.link.next(Operation::Release, Fault::Delay(millis(80)));
    let panicking = one.spawn("/", "x");
    until(|| service.runs.count() == 1).await;
    one.runtime.drain(Duration::MAX).await.unwrap();
    assert!(panicking.await.unwrap_err().is_panic());
    the_key_is_free(&service).await;
}

async fn the_key_is_free(service: &Service) {
    let start = Instant::now();
    service.replica().send("/", "x").await.assert_fresh(201);
    assert!(
        start.elapsed() < millis(10),
        "a request has waited {:?}",
        start.elapsed()
    );
}
