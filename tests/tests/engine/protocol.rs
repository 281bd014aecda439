//! The shortest sequences of events in which a weaker protocol runs a handler twice, or gives two
//! clients different responses. A, B and C are requests with the same key.

use axum::{Extension, Router, http::StatusCode, routing::post};
use idempotent_runtime::{
    Settings, Verdict, idempotent,
    testing::{Fault, LeasedStore, Operation},
};
use idempotent_tests::{
    http::{
        Outcome::{Fresh, Replayed},
        keyed, send, until,
    },
    log::Log,
    service::{LEASE, Run, Service},
    store::HOUR,
};
use tokio::time::sleep;

use super::millis;

/// A succeeds, and its record cannot be stored until its lease is over.
#[tokio::test(start_paused = true)]
async fn a_response_is_stored_however_long_the_store_rejects_it() {
    let service = Service::default();
    let (one, two) = (service.replica(), service.replica());
    one.link.always(Operation::Complete, Fault::Fail);
    let a = one.send("/closed", "x").await;
    a.assert_fresh(201);
    sleep(LEASE * 4).await;
    // The claim was renewed, because the store accepts other commands.
    let b = two.send("/closed", "x").await;
    assert_eq!(b.problem(), "urn:idempotency:in-flight");
    one.link.heal();
    sleep(millis(1500)).await;
    let c = two.send("/closed", "x").await;
    c.assert_replayed(201);
    assert_eq!(c.body, a.body);
    assert_eq!(service.runs.count(), 1);
}

/// A loses its lease while it is running. B takes the key over, and fails after A has succeeded.
/// Then C arrives.
#[tokio::test(start_paused = true)]
async fn a_failure_does_not_remove_the_record_of_another_run() {
    let service = Service::default();
    let one = service.replica().next_run(Run::new().delay_ms(4000));
    let two = service
        .replica()
        .next_run(Run::new().delay_ms(2000).status(502));
    let a = one.spawn("/closed", "x");
    until(|| service.runs.count() == 1).await;
    one.link.down(Fault::Fail);
    sleep(millis(3500)).await;
    let b = two.spawn("/closed", "x");
    until(|| service.runs.count() == 2).await;
    one.link.heal();
    let a = a.await.unwrap();
    sleep(millis(700)).await;
    let b = b.await.unwrap();
    let c = two.send("/closed", "x").await;
    a.assert_fresh(201);
    assert_eq!(
        b.outcome(),
        Replayed(201),
        "the client gets the success of A"
    );
    c.assert_replayed(201);
    assert_eq!((&b.body, &c.body), (&a.body, &a.body));
    assert_eq!((service.runs.count(), service.effects.count()), (2, 1));
}

/// A loses its lease, and both A and B succeed.
#[tokio::test(start_paused = true)]
async fn two_successful_runs_have_one_response() {
    for a_first in [true, false] {
        let service = Service::default();
        let one = service.replica().next_run(Run::new().delay_ms(5000));
        let two = service
            .replica()
            .next_run(Run::new().delay_ms(if a_first { 4000 } else { 500 }));
        let a = one.spawn("/closed", "x");
        until(|| service.runs.count() == 1).await;
        one.link.down(Fault::Fail);
        sleep(millis(3500)).await;
        let b = two.spawn("/closed", "x");
        until(|| service.runs.count() == 2).await;
        one.link.heal();
        sleep(millis(1000)).await;
        let (a, b) = (a.await.unwrap(), b.await.unwrap());
        let again = two.send("/closed", "x").await;
        assert_eq!((&a.body, &b.body), (&again.body, &again.body), "{a_first}");
        assert_eq!((a.is_replay(), b.is_replay()), (!a_first, a_first));
        assert_eq!(one.leases_lost(), [true]);
    }
}

/// A loses its lease, and fails after B has succeeded.
#[tokio::test(start_paused = true)]
async fn a_failed_run_gets_the_response_of_a_successful_one() {
    let service = Service::default();
    let one = service
        .replica()
        .next_run(Run::new().delay_ms(5000).status(502));
    let two = service.replica().next_run(Run::new().delay_ms(500));
    let a = one.spawn("/closed", "x");
    until(|| service.runs.count() == 1).await;
    one.link.down(Fault::Fail);
    sleep(millis(3500)).await;
    let b = two.send("/closed", "x").await;
    one.link.heal();
    let a = a.await.unwrap();
    a.assert_replayed(201);
    b.assert_fresh(201);
    assert_eq!(a.body, b.body);
}

/// The store loses its data while A is running. The renewal of A writes the claim again.
#[tokio::test(start_paused = true)]
async fn a_claim_that_the_store_has_lost_is_restored() {
    let store = LeasedStore::new();
    let service = Service::on([store.clone()]);
    let (one, two) = (
        service.replica().next_run(Run::new().delay_ms(4000)),
        service.replica(),
    );
    let a = one.spawn("/closed", "x");
    until(|| service.runs.count() == 1).await;
    store.clear();
    sleep(millis(1100)).await;
    let b = two.send("/closed", "x").await;
    b.assert_replayed(201);
    assert_eq!(a.await.unwrap().body, b.body);
    assert_eq!(service.runs.count(), 1);
}

/// B has met the claim of A, and waits. When B asks again, the store is down.
#[tokio::test(start_paused = true)]
async fn a_request_that_has_met_a_claim_never_runs_without_one() {
    let service = Service::default();
    let (one, two) = (
        service.replica().next_run(Run::new().delay_ms(1000)),
        service.replica(),
    );
    let a = one.spawn("/", "x");
    until(|| service.runs.count() == 1).await;
    let b = two.spawn("/", "x");
    until(|| two.link.seen(Operation::Claim) > 0).await;
    sleep(millis(5)).await;
    two.link.down(Fault::Fail);
    let b = b.await.unwrap();
    assert_eq!(b.problem(), "urn:idempotency:in-flight");
    a.await.unwrap().assert_fresh(201);
    assert_eq!(service.runs.count(), 1);
}

/// C arrives at the process that is running A while the store is down.
#[tokio::test(start_paused = true)]
async fn a_process_runs_a_key_once_while_the_store_is_down() {
    let service = Service::default();
    let one = service.replica().next_run(Run::new().delay_ms(1000));
    let a = one.spawn("/", "x");
    until(|| service.runs.count() == 1).await;
    one.link.down(Fault::Fail);
    let (c, other) = (one.spawn("/", "x"), one.send("/", "another body").await);
    assert_eq!(other.problem(), "urn:idempotency:key-reused");
    let (a, c) = (a.await.unwrap(), c.await.unwrap());
    a.assert_fresh(201);
    c.assert_replayed(201);
    assert_eq!(a.body, c.body);
    let later = one.send("/", "x").await;
    later.assert_replayed(201);
    assert_eq!(later.body, a.body);
    assert_eq!(service.runs.count(), 1);
}

/// A runs without a claim. B arrives at another replica after the outage.
#[tokio::test(start_paused = true)]
async fn the_response_of_a_run_without_a_claim_is_stored_after_the_outage() {
    let service = Service::default();
    let (one, two) = (service.replica(), service.replica());
    one.link.down(Fault::Fail);
    let a = one.send("/", "x").await;
    a.assert_fresh(201);
    sleep(millis(5000)).await;
    one.link.heal();
    sleep(millis(2000)).await;
    let b = two.send("/", "x").await;
    b.assert_replayed(201);
    assert_eq!(b.body, a.body);
    assert_eq!(service.runs.count(), 1);
}

/// A runs without a claim, and is still running when the store works again.
#[tokio::test(start_paused = true)]
async fn a_run_without_a_claim_gets_one_after_the_outage() {
    let service = Service::default();
    let (one, two) = (
        service.replica().next_run(Run::new().delay_ms(6000)),
        service.replica(),
    );
    one.link.down(Fault::Fail);
    let a = one.spawn("/", "x");
    until(|| service.runs.count() == 1).await;
    sleep(millis(1000)).await;
    one.link.heal();
    sleep(millis(1500)).await;
    let b = two.send("/", "x").await;
    b.assert_replayed(201);
    assert_eq!(b.body, a.await.unwrap().body);
    assert_eq!(service.runs.count(), 1);
}

/// The store has written the claim of A, but A got no answer.
#[tokio::test(start_paused = true)]
async fn a_rejected_request_releases_its_key() {
    let service = Service::default();
    let (one, two) = (service.replica(), service.replica());
    one.link.always(Operation::Claim, Fault::LoseReply);
    let a = one.send("/closed", "x").await;
    assert_eq!(a.problem(), "urn:idempotency:store-unavailable");
    until(|| one.link.seen(Operation::Release) == 1).await;
    let b = two.send("/closed", "x").await;
    b.assert_fresh(201);
}

/// The claim of A arrives after its release.
#[tokio::test(start_paused = true)]
async fn a_claim_that_arrives_after_its_release_blocks_its_key_for_one_lease_at_most() {
    let service = Service::default();
    let (one, two) = (service.replica(), service.replica());
    one.link.always(Operation::Claim, Fault::Late(millis(500)));
    let a = one.send("/closed", "x").await;
    assert_eq!(a.problem(), "urn:idempotency:store-unavailable");
    one.link.heal();
    sleep(LEASE + millis(1000)).await;
    let b = two.send("/closed", "x").await;
    b.assert_fresh(201);
}

/// A later write would create the record again.
#[tokio::test(start_paused = true)]
async fn no_response_is_stored_after_its_retention() {
    let (log, _guard) = Log::begin();
    let mut service = Service::default();
    service.settings = service.settings.retention(HOUR);
    let (one, two) = (service.replica(), service.replica());
    one.link.down(Fault::Fail);
    one.send("/", "x").await.assert_fresh(201);
    assert_eq!(one.runtime.health().await.pending_writes, 1);
    sleep(HOUR + millis(1000)).await;
    let reported = one.link.seen(Operation::Complete);
    one.link.heal();
    sleep(millis(2000)).await;
    assert_eq!(one.runtime.health().await.pending_writes, 0);
    assert_eq!(one.link.seen(Operation::Complete), reported);
    assert_eq!(log.with("could not be stored before its expiry").len(), 1);
    two.send("/", "x").await.assert_fresh(201);
    assert_eq!(service.runs.count(), 2);
}

/// The retention begins with the response, even if the record is written later.
#[tokio::test(start_paused = true)]
async fn a_record_that_is_stored_late_expires_in_time() {
    let mut service = Service::default();
    service.settings = service.settings.retention(HOUR);
    let (one, two) = (service.replica(), service.replica());
    one.link.down(Fault::Fail);
    one.send("/", "x").await.assert_fresh(201);
    sleep(HOUR / 2).await;
    one.link.heal();
    sleep(HOUR / 3).await;
    two.send("/", "x").await.assert_replayed(201);
    sleep(HOUR / 6).await;
    two.send("/", "x").await.assert_fresh(201);
}

/// The answer to the claim of A arrives after its lease. B has taken the key over.
#[tokio::test(start_paused = true)]
async fn a_request_does_not_run_with_an_expired_claim() {
    for (time, replays) in [(100, true), (1000, true), (60_000, false)] {
        let service = Service::default();
        let settings = || {
            Settings::default()
                .lease(millis(1000))
                .store_timeout(millis(5000))
        };
        let one = service.replica_with(settings());
        let two = service
            .replica_with(settings())
            .next_run(Run::new().delay_ms(time));
        one.link
            .next(Operation::Claim, Fault::DelayReply(millis(2000)));
        let a = one.spawn("/", "x");
        sleep(millis(1500)).await;
        let b = two.spawn("/", "x");
        let a = a.await.unwrap();
        assert_eq!(a.is_replay(), replays, "{time}");
        assert_eq!(a.status, if replays { 201 } else { 409 }, "{time}");
        assert_eq!(b.await.unwrap().outcome(), Fresh(201), "{time}");
        assert_eq!(service.runs.count(), 1, "{time}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_request_runs_if_each_claim_takes_longer_than_its_lease() {
    let service = Service::default();
    let settings = Settings::default()
        .lease(millis(1000))
        .store_timeout(millis(5000));
    let one = service.replica_with(settings);
    for _ in 0..2 {
        one.link
            .next(Operation::Claim, Fault::DelayReply(millis(1200)));
    }
    assert_eq!(one.send("/", "x").await.status, 503);
    assert_eq!(service.runs.count(), 0);
    one.send("/", "x").await.assert_fresh(201);
}

/// The store loses the claim of A. B uses the key for a different payload, and succeeds first.
#[tokio::test(start_paused = true)]
async fn no_run_gets_the_response_to_a_different_payload() {
    for status in [201, 502] {
        let store = LeasedStore::new();
        let service = Service::on([store.clone()]);
        let one = service
            .replica()
            .next_run(Run::new().delay_ms(500).status(status));
        let a = one.spawn("/", "x");
        until(|| service.runs.count() == 1).await;
        store.clear();
        service.replica().send("/", "y").await.assert_fresh(201);
        a.await.unwrap().assert_fresh(status);
    }
}

/// A loses its claim, B succeeds, and then the outcome of A is unknown.
#[tokio::test(start_paused = true)]
async fn the_success_of_a_duplicate_does_not_hide_an_unknown_outcome() {
    #[idempotent]
    async fn times_out(_: String) -> (StatusCode, Verdict, ()) {
        sleep(millis(100)).await;
        (StatusCode::GATEWAY_TIMEOUT, Verdict::OutcomeUnknown, ())
    }
    let store = LeasedStore::new();
    let service = Service::on([store.clone()]);
    let one = Router::new()
        .route("/", post(times_out))
        .layer(Extension(service.replica().runtime));
    let duplicate = async {
        sleep(millis(50)).await;
        store.clear();
        service.replica().send("/", "x").await.assert_fresh(201);
    };
    let (first, ()) = tokio::join!(send(&one, keyed("/", "k", "x")), duplicate);
    first.assert_fresh(504);
}
