//! A claim is renewed while its handler is running, and the handler can see if it was lost.

use axum::{Extension, Router, routing::post};
use idempotent_runtime::{
    IdempotencyContext, Settings, idempotent,
    testing::{Fault, LeasedStore, Operation},
};
use idempotent_tests::{
    http::{keyed, send, until},
    log::Log,
    service::{LEASE, Run, Service},
};
use tokio::{
    runtime::{Builder, Runtime},
    time::{Instant, sleep},
};
use tower::ServiceExt as _;

use super::millis;

#[tokio::test(start_paused = true)]
async fn a_hundred_handlers_keep_their_claims_for_ten_leases() {
    let service = Service::default();
    let settings = || Settings::default().lease(millis(1000)).wait(millis(0));
    let one = service.replica_with(settings());
    let two = service.replica_with(settings());
    let runs: Vec<_> = (0..100)
        .map(|n| {
            let one = one.clone().next_run(Run::new().delay_ms(10_000));
            one.spawn_with("/closed", &format!("k{n}"), "x")
        })
        .collect();
    until(|| service.runs.count() == 100).await;
    for _ in 0..19 {
        sleep(millis(500)).await;
        for n in 0..100 {
            let reply = two.spawn_with("/closed", &format!("k{n}"), "x");
            assert_eq!(reply.await.unwrap().status, 409);
        }
    }
    for run in runs {
        run.await.unwrap().assert_fresh(201);
    }
    assert_eq!(service.runs.count(), 100);
}

/// The store answers no renewal. The handler fails before its lease has expired.
#[tokio::test(start_paused = true)]
async fn a_failed_handler_does_not_wait_for_its_renewal() {
    let (log, _guard) = Log::begin();
    let service = Service::default();
    let settings = || {
        Settings::default()
            .store_timeout(millis(5000))
            .wait(millis(1000))
    };
    let one = service
        .replica_with(settings().lease(millis(30_000)))
        .next_run(Run::new().delay_ms(28_000).status(502));
    one.link.always(Operation::Renew, Fault::Hang);
    let start = Instant::now();
    assert_eq!(one.send("/", "x").await.status, 502);
    assert!(start.elapsed() < millis(29_100), "{:?}", start.elapsed());
    // The claim is still in the store, so a retry is rejected, but it does not wait longer than
    // `wait`.
    let start = Instant::now();
    assert_eq!(one.send("/", "x").await.status, 409);
    assert!(start.elapsed() < millis(1100), "{:?}", start.elapsed());
    one.runtime.drain(millis(60_000)).await.unwrap();
    assert_eq!(log.with("has lost its claim"), [""; 0]);
    one.next_run(Run::new())
        .send("/", "x")
        .await
        .assert_fresh(201);
}

/// A service can build its `IdempotencyRuntime` in another Tokio runtime than its server, and end
/// the first one.
#[test]
fn claims_are_renewed_in_a_second_tokio_runtime() {
    fn tokio_runtime() -> Runtime {
        Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build()
            .unwrap()
    }
    let (service, one, two) = tokio_runtime().block_on(async {
        let service = Service::default();
        let (one, two) = (service.replica(), service.replica());
        // This request starts the task for renewals, which ends with its Tokio runtime.
        one.spawn_with("/", "warm-up", "x").await.unwrap();
        (service, one.next_run(Run::new().delay_ms(9000)), two)
    });
    tokio_runtime().block_on(async {
        let first = one.spawn("/", "x");
        until(|| service.runs.count() == 2).await;
        sleep(LEASE * 2).await;
        two.send("/", "x").await.assert_replayed(201);
        first.await.unwrap().assert_fresh(201);
    });
}

#[tokio::test(start_paused = true)]
async fn no_claim_is_renewed_after_its_run() {
    let service = Service::default();
    let one = service
        .replica()
        .next_run(Run::new().delay_ms(1500))
        .next_run(Run::new().status(502));
    one.send("/", "x").await.assert_fresh(201);
    let renewed = one.link.seen(Operation::Renew);
    assert_eq!(renewed, 1);
    assert_eq!(
        one.spawn_with("/", "failing", "x").await.unwrap().status,
        502
    );
    sleep(LEASE * 10).await;
    assert_eq!(one.link.seen(Operation::Renew), renewed);
}

/// The replica loses its connection for a shorter time than the lease, and for a longer one.
#[tokio::test(start_paused = true)]
async fn the_handler_can_see_that_its_lease_was_lost() {
    for (fault, cut, lost) in [
        (Fault::Fail, 2500, false),
        (Fault::Fail, 4500, true),
        (Fault::Hang, 4500, true),
    ] {
        let service = Service::default();
        let one = service.replica().next_run(Run::new().delay_ms(6000));
        let run = one.spawn("/", "x");
        until(|| service.runs.count() == 1).await;
        one.link.down(fault);
        sleep(millis(cut)).await;
        one.link.heal();
        run.await.unwrap().assert_fresh(201);
        assert_eq!(one.leases_lost(), [lost], "{fault:?} for {cut} ms");
    }
}

/// A renewal that arrives after the release would claim the key again.
#[tokio::test(start_paused = true)]
async fn a_release_waits_for_the_renewal_that_was_sent_before() {
    let service = Service::default();
    let (one, two) = (
        service
            .replica()
            .next_run(Run::new().delay_ms(1010).status(502)),
        service.replica(),
    );
    one.link.next(Operation::Renew, Fault::Delay(millis(50)));
    assert_eq!(one.send("/", "x").await.status, 502);
    sleep(millis(100)).await;
    let began = Instant::now();
    two.send("/", "x").await.assert_fresh(201);
    let waited = began.elapsed();
    assert!(
        waited < millis(10),
        "the renewal came after the release: {waited:?}"
    );
}

/// The handler panics during an outage that is longer than its lease.
#[tokio::test(start_paused = true)]
async fn no_claim_is_renewed_after_a_panic_in_an_outage() {
    let service = Service::default();
    let (one, two) = (
        service
            .replica()
            .next_run(Run::new().delay_ms(1500).panics()),
        service.replica(),
    );
    let died = one.spawn("/closed", "x");
    until(|| service.runs.count() == 1).await;
    one.link.down(Fault::Fail);
    assert!(died.await.unwrap_err().is_panic());
    sleep(LEASE * 3).await;
    one.link.heal();
    sleep(millis(2000)).await;
    let began = Instant::now();
    two.send("/closed", "x").await.assert_fresh(201);
    assert!(began.elapsed() < millis(100), "{:?}", began.elapsed());
}

/// The store rejects the record, and accepts other commands.
#[tokio::test(start_paused = true)]
async fn a_claim_is_renewed_until_its_record_is_stored() {
    let service = Service::default();
    let settings = || Settings::default().wait(millis(0));
    let one = service.replica_with(settings());
    let two = service.replica_with(settings());
    one.link.always(Operation::Complete, Fault::Fail);
    one.send("/closed", "x").await.assert_fresh(201);
    for _ in 0..20 {
        sleep(millis(10_000)).await;
        let reply = two.send("/closed", "x").await;
        assert_eq!(reply.problem(), "urn:idempotency:in-flight");
    }
    one.link.heal();
    sleep(millis(2000)).await;
    two.send("/closed", "x").await.assert_replayed(201);
}

/// After an outage 20,000 responses wait for the store. At ten milliseconds each they take longer
/// than a lease.
#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "much-time"), ignore = "takes seconds")]
async fn a_claim_is_renewed_before_waiting_responses_are_stored() {
    let service = Service::default();
    let (one, two) = (service.replica(), service.replica());
    one.link.down(Fault::Fail);
    for n in 0..20_000 {
        let reply = one.spawn_with("/", &format!("k{n}"), "x").await.unwrap();
        reply.assert_fresh(201);
    }
    one.link.heal();
    for &operation in Operation::ALL {
        one.link.always(operation, Fault::Delay(millis(10)));
    }
    until(|| one.link.seen(Operation::Complete) > 0).await;
    let one = one.next_run(Run::new().delay_ms(10_000));
    let runs = service.runs.count();
    let first = one.spawn("/", "x");
    sleep(millis(4000)).await;
    assert_eq!(service.runs.count(), runs + 1);
    let second = two.spawn("/", "x");
    first.await.unwrap().assert_fresh(201);
    drop(second.await.unwrap());
    assert_eq!(one.leases_lost().last(), Some(&false));
    assert_eq!(service.runs.count(), runs + 1);
}

/// The first renewal comes after 20 seconds, when the lease of the settings would be over.
#[tokio::test(start_paused = true)]
async fn a_claim_has_the_lease_of_its_handler() {
    #[idempotent(lease = "1m")]
    async fn export() {
        sleep(LEASE * 3).await;
    }

    let service = Service::default();
    let request = async || {
        let runtime = service.replica().runtime;
        let app = Router::new().route("/", post(export));
        send(&app.layer(Extension(runtime)), keyed("/", "k", "")).await
    };
    let duplicate = async {
        sleep(LEASE * 2).await;
        let began = Instant::now();
        request().await.assert_replayed(200);
        assert!(began.elapsed() < LEASE * 2, "the duplicate has run too");
    };
    tokio::join!(request(), duplicate).0.assert_fresh(200);
}

/// The store renews the claim after 1 s, so the lease ends after 4 s. The reply arrives after 1.9 s.
#[tokio::test(start_paused = true)]
async fn a_late_reply_to_a_renewal_does_not_extend_the_lease() {
    let service = Service::default();
    let one = service
        .replica_with(service.settings.clone().store_timeout(millis(5000)))
        .next_run(Run::new().delay_ms(4500));
    one.link
        .next(Operation::Renew, Fault::DelayReply(millis(900)));
    one.link.always(Operation::Renew, Fault::Hang);
    one.send("/", "x").await.assert_fresh(201);
    assert_eq!(one.leases_lost(), [true]);
}

/// The store loses its data. A duplicate takes the key, and fails while the first handler still runs.
#[tokio::test(start_paused = true)]
async fn a_claim_that_a_duplicate_took_is_reported_and_taken_back() {
    let (log, _guard) = Log::begin();
    let store = LeasedStore::new();
    let service = Service::on([store.clone()]);
    let one = service.replica().next_run(Run::new().delay_ms(4000));
    let two = service
        .replica()
        .next_run(Run::new().delay_ms(1500).status(502));
    let first = one.spawn("/", "x");
    until(|| service.runs.count() == 1).await;
    store.clear();
    two.send("/", "x").await.assert_fresh(502);
    assert_eq!(log.with("has lost its claim").len(), 1);

    sleep(millis(1000)).await;
    assert_eq!(log.with("check the store for data loss").len(), 1);
    two.send("/", "x").await.assert_replayed(201);
    first.await.unwrap().assert_fresh(201);
    assert_eq!(one.leases_lost(), [true]);
}

#[tokio::test(start_paused = true)]
async fn a_handler_learns_that_a_duplicate_has_succeeded_first() {
    let store = LeasedStore::new();
    let service = Service::on([store.clone()]);
    let one = service.replica().next_run(Run::new().delay_ms(1500));
    let first = one.spawn("/", "x");
    until(|| service.runs.count() == 1).await;
    store.clear();
    service.replica().send("/", "x").await.assert_fresh(201);
    first.await.unwrap().assert_replayed(201);
    assert_eq!(one.leases_lost(), [true]);
}

/// The store is known to be down, so the request sends no claim. A renewal claims its key later.
#[tokio::test(start_paused = true)]
async fn a_run_that_failed_open_releases_its_later_claim() {
    for failure in [Run::new().status(502), Run::new().panics()] {
        let service = Service::default();
        let one = service.replica();
        let two = service.replica_with(Settings::default().wait(millis(0)));
        one.link.down(Fault::Fail);
        one.spawn_with("/", "finds-the-outage", "x").await.unwrap();
        let one = one.next_run(failure.delay_ms(5000));
        let run = one.spawn("/", "x");
        until(|| service.runs.count() == 2).await;
        one.link.heal();
        sleep(millis(4000)).await;
        two.send("/", "x").await.assert_fresh(409);

        drop(run.await);
        one.runtime.drain(LEASE).await.unwrap();
        two.send("/", "x").await.assert_fresh(201);
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_that_failed_open_gets_a_whole_lease_and_no_warning_of_data_loss() {
    let (log, _guard) = Log::begin();
    let service = Service::default();
    let one = service.replica().next_run(Run::new().delay_ms(5000));
    one.link.down(Fault::Fail);
    let run = one.spawn("/", "x");
    until(|| service.runs.count() == 1).await;
    one.link.heal();
    run.await.unwrap().assert_fresh(201);
    assert_eq!(one.leases_lost(), [false]);
    assert_eq!(log.with("data loss"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn failed_renewals_are_reported_only_while_the_handler_runs() {
    let (log, _guard) = Log::begin();
    let one = Service::default()
        .replica()
        .next_run(Run::new().delay_ms(2950));
    one.link.always(Operation::Renew, Fault::Fail);
    one.link.always(Operation::Complete, Fault::Hang);
    one.send("/", "x").await.assert_fresh(201);
    let warnings = log.with("was not renewed").len();
    assert!(warnings > 1, "{warnings}");

    sleep(LEASE * 3).await;
    assert_eq!(log.with("was not renewed").len(), warnings);
    assert_eq!(log.with("has lost its claim"), [""; 0]);
    assert!(log.with("is not confirmed yet").len() > 1);
}

/// The handler may have given its context to a task.
#[tokio::test(start_paused = true)]
async fn the_lease_of_a_finished_run_is_never_lost() {
    #[idempotent]
    async fn create(context: IdempotencyContext) -> Extension<IdempotencyContext> {
        Extension(context)
    }
    let runtime = Service::default().replica().runtime;
    let app = Router::new()
        .route("/", post(create))
        .layer(Extension(runtime));
    let response = app.oneshot(keyed("/", "k", "")).await.unwrap();
    sleep(LEASE * 2).await;
    let context: &IdempotencyContext = response.extensions().get().unwrap();
    assert!(context.is_guarded() && !context.lease_lost());
}

#[tokio::test(start_paused = true)]
async fn a_failure_after_a_renewal_sends_one_release() {
    let one = Service::default()
        .replica()
        .next_run(Run::new().delay_ms(1500).status(502));
    one.send("/", "x").await.assert_fresh(502);
    one.runtime.drain(LEASE).await.unwrap();
    assert_eq!(one.link.seen(Operation::Release), 1);
}
