//! Writes that the store has not accepted yet are repeated. Their memory is limited, and a shutdown
//! waits for them.

use std::time::Duration;

use axum::{Extension, Router, http::StatusCode, routing::post};
use futures_util::FutureExt;
use idempotent_runtime::{
    Caller, IdempotencyRuntime, idempotent,
    testing::{Fault, FaultyStore, LeasedStore, Operation},
};
use idempotent_tests::{
    http::{keyed, send, until},
    log::Log,
    service::{LEASE, Run, Service, failing_open},
};
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::{
    task::unconstrained,
    time::{advance, sleep, timeout},
};

use super::millis;

#[tokio::test(start_paused = true)]
async fn draining_waits_until_all_responses_are_stored() {
    let service = Service::default();
    let one = service.replica();
    one.link.down(Fault::Fail);
    one.send("/", "x").await.assert_fresh(201);
    let rejected = one.runtime.drain(Duration::from_secs(5)).await;
    assert!(rejected.unwrap_err().to_string().contains("1 handler"));
    one.link.heal();
    one.runtime.drain(Duration::from_secs(5)).await.unwrap();
    let reply = service.replica().send("/", "x").await;
    reply.assert_replayed(201);
}

/// Otherwise its clients would get a response that a duplicate has overtaken during the freeze.
#[tokio::test(start_paused = true)]
async fn a_replica_that_froze_during_its_last_write_still_waits_for_the_store() {
    let service = Service::default();
    let one = service.replica();
    one.link
        .next(Operation::Complete, Fault::Delay(millis(700)));
    let freeze = async {
        until(|| one.link.seen(Operation::Complete) == 1).await;
        advance(millis(600)).await;
    };
    tokio::join!(one.send("/", "x"), freeze).0.assert_fresh(201);
    one.runtime.drain(Duration::ZERO).await.unwrap();
    assert_eq!(one.link.seen(Operation::Complete), 1);
}

#[tokio::test(start_paused = true)]
async fn a_release_is_repeated_too() {
    let service = Service::default();
    let (one, two) = (
        service.replica().next_run(Run::new().status(502)),
        service.replica(),
    );
    for _ in 0..2 {
        one.link.next(Operation::Release, Fault::Fail);
    }
    assert_eq!(one.send("/closed", "x").await.status, 502);
    sleep(millis(500)).await;
    assert_eq!(one.link.seen(Operation::Release), 3);
    two.send("/closed", "x").await.assert_fresh(201);
}

/// A SQL store keeps an expired claim, and a retry that finds one reports a crash.
#[tokio::test(start_paused = true)]
async fn the_release_of_a_failed_handler_outlasts_an_outage() {
    let replica = Service::default().replica();
    let replica = replica.next_run(Run::new().status(503));
    replica.link.always(Operation::Release, Fault::Fail);
    replica.link.always(Operation::Probe, Fault::Fail);
    replica.send("/closed", "x").await.assert_fresh(503);
    sleep(LEASE * 10).await;

    let failed = replica.link.seen(Operation::Release);
    replica.link.heal();
    replica.runtime.drain(LEASE).await.unwrap();
    assert_eq!(replica.link.seen(Operation::Release), failed + 1);
}

#[tokio::test(start_paused = true)]
async fn a_release_that_always_fails_is_given_up() {
    for fault in [Fault::Fail, Fault::Hang] {
        let replica = Service::default().replica();
        let replica = replica.next_run(Run::new().status(503));
        replica.link.always(Operation::Release, fault);
        replica.send("/closed", "x").await.assert_fresh(503);
        let drained = replica.runtime.drain(LEASE * 3).await;
        assert!(drained.is_ok(), "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_release_after_a_panic_is_repeated_too() {
    #[idempotent]
    async fn panics() -> StatusCode {
        sleep(millis(100)).await;
        panic!("the test wants it")
    }
    let store = FaultyStore::new(LeasedStore::new()).yielding();
    let runtime = IdempotencyRuntime::builder(Caller::shared()).settings(failing_open());
    let runtime = runtime.store(store.clone()).build().unwrap();
    let app = Router::new()
        .route("/", post(panics))
        .layer(Extension(runtime));
    store.next(Operation::Release, Fault::Fail);
    for n in 1..3 {
        let app = app.clone();
        let run = tokio::spawn(async move { send(&app, keyed("/", "k", "")).await });
        assert!(run.await.unwrap_err().is_panic());
        until(|| store.seen(Operation::Release) == n + 1).await;
    }
}

const MIB: usize = 1024 * 1024;

#[idempotent]
async fn large() -> (StatusCode, [(&'static str, &'static str); 1], Vec<u8>) {
    (
        StatusCode::CREATED,
        [("location", "/things/1")],
        vec![b'x'; MIB],
    )
}

/// A hundred responses of a megabyte wait for the store. Most of them wait with their body, and the
/// others without.
#[tokio::test(start_paused = true)]
async fn the_memory_of_waiting_responses_is_limited() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let build = |store| {
        let settings = failing_open().max_response_bytes(2 * MIB);
        let builder = IdempotencyRuntime::builder(Caller::shared());
        builder.settings(settings).store(store).build().unwrap()
    };
    let app = |runtime| {
        let routes = Router::new().route("/", post(large));
        routes.layer(Extension(runtime))
    };
    let link = FaultyStore::new(LeasedStore::new()).yielding();
    let runtime = build(link.clone());
    let one = app(runtime.clone());
    let (log, _log_guard) = Log::begin();
    link.down(Fault::Fail);
    for n in 0..100 {
        let reply = send(&one, keyed("/", &format!("k{n}"), "")).await;
        reply.assert_fresh(201);
        assert_eq!(reply.body.len(), MIB);
    }
    let health = runtime.health().await;
    assert_eq!(health.pending_writes, 100);
    assert!(
        (60 * MIB..=65 * MIB).contains(&health.pending_bytes),
        "{health:?}"
    );
    // Before and after the store has accepted the responses.
    for _ in 0..2 {
        let mut replayed = 0;
        for n in 0..100 {
            let reply = send(&one, keyed("/", &format!("k{n}"), "")).await;
            if reply.status == 201 {
                assert!(reply.is_replay());
                assert_eq!(reply.body.len(), MIB);
                replayed += 1;
            } else {
                assert_eq!(reply.problem(), "urn:idempotency:response-unavailable");
                assert_eq!(reply.headers["location"], "/things/1");
            }
        }
        assert!((60..=64).contains(&replayed), "{replayed}");
        let dropped = format!("{{reason=\"backlog\",route=\"/\"}} {}", 100 - replayed);
        assert!(recorder.handle().render().contains(&dropped));
        assert_eq!(log.with("too many responses wait").len(), 100 - replayed);
        link.heal();
        runtime.drain(Duration::from_mins(1)).await.unwrap();
    }
    assert_eq!(runtime.health().await.pending_bytes, 0);
}

/// The store accepts claims and rejects records, so every request leaves a waiting response.
#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "much-time"), ignore = "takes seconds")]
async fn requests_are_rejected_when_their_response_would_not_fit() {
    let (log, _guard) = Log::begin();
    let link = FaultyStore::new(LeasedStore::new()).yielding();
    let settings = failing_open().max_response_bytes(32 * MIB);
    let builder = IdempotencyRuntime::builder(Caller::shared());
    let runtime = builder
        .settings(settings)
        .store(link.clone())
        .build()
        .unwrap();
    let routes = Router::new().route("/", post(sized));
    let app = routes.layer(Extension(runtime.clone()));
    link.always(Operation::Complete, Fault::Fail);
    for n in 0..100_000 {
        let size = if n < 2 { "25000000" } else { "1" };
        let reply = send(&app, keyed("/", &format!("k{n}"), size)).await;
        if reply.status == 503 {
            assert!(n > 10_000, "{n}");
            assert_eq!(reply.problem(), "urn:idempotency:store-unavailable");
            assert_eq!(log.with("too many results of other requests").len(), 1);
            return;
        }
        assert_eq!(reply.status, 201);
    }
    let health = runtime.health().await;
    assert!(
        health.pending_bytes == 0,
        "the memory is not limited: {health:?}"
    );
}

#[idempotent]
async fn sized(size: String) -> (StatusCode, Vec<u8>) {
    (StatusCode::CREATED, vec![b'x'; size.parse().unwrap_or(0)])
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "much-time"), ignore = "takes seconds")]
async fn clients_that_disconnect_do_not_hold_up_the_records_of_others() {
    let service = Service::default();
    let replica = service.replica();
    replica
        .link
        .always(Operation::Claim, Fault::DelayReply(millis(1)));
    replica
        .link
        .always(Operation::Release, Fault::Delay(millis(80)));
    for n in 0..65_000 {
        let request = send(&replica.app, keyed("/", &n.to_string(), "x"));
        assert!(unconstrained(request).now_or_never().is_none());
    }
    // The circuit breaker repeats the first try. Only then does the record join the queue.
    for _ in 0..2 {
        replica.link.next(Operation::Complete, Fault::Fail);
    }
    replica.send("/", "x").await.assert_fresh(201);
    sleep(millis(500)).await;
    let other = service.replica_with(service.settings.clone().wait(Duration::ZERO));
    other.send("/", "x").await.assert_replayed(201);
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "much-time"), ignore = "takes seconds")]
async fn a_long_queue_does_not_block_the_key_of_a_request_that_never_ran() {
    let replica = Service::default().replica();
    replica
        .link
        .next(Operation::Claim, Fault::DelayReply(millis(10)));
    let mut claiming = Box::pin(replica.send("/closed", "x"));
    timeout(millis(1), &mut claiming).await.unwrap_err();
    for n in 0..10_000 {
        let request = send(&replica.app, keyed("/", &n.to_string(), "x"));
        assert!(unconstrained(request).now_or_never().is_none());
    }
    drop(claiming);
    sleep(Duration::from_mins(1)).await;
    let retry = replica.send("/closed", "x").await;
    retry.assert_fresh(201);
}

#[tokio::test(start_paused = true)]
async fn a_last_write_that_is_only_slow_is_no_failure() {
    let (log, _guard) = Log::begin();
    for (operation, status) in [(Operation::Complete, 201), (Operation::Release, 402)] {
        let service = Service::default();
        let settings = service.settings.clone().store_timeout(millis(1000));
        let one = service.replica_with(settings);
        let one = one.next_run(Run::new().status(status));
        one.link.always(operation, Fault::Delay(millis(700)));
        one.send("/", "x").await.assert_fresh(status);
        one.runtime.drain(Duration::from_secs(5)).await.unwrap();
        assert_eq!(one.link.seen(operation), 2);
    }
    assert_eq!(log.with("WARN"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_record_without_an_answer_is_reported_if_the_store_is_then_found_to_be_down() {
    let (log, _guard) = Log::begin();
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let service = Service::default();
    let settings = service.settings.clone().store_timeout(millis(1000));
    let one = service.replica_with(settings);
    one.link.next(Operation::Complete, Fault::Hang);
    let first = one.spawn("/", "x");
    until(|| one.link.seen(Operation::Complete) == 1).await;

    // Another request finds the outage, so the retry queue does not send the record.
    one.link.down(Fault::Fail);
    one.spawn_with("/closed", "other", "x").await.unwrap();
    first.await.unwrap().assert_fresh(201);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(log.with("is not confirmed yet").len(), 1);
    let metrics = recorder.handle().render();
    let mut degraded = metrics.lines().filter(|line| line.contains("_degraded{"));
    let is_counted = |line: &str| line.contains(r#""complete""#) && line.ends_with(" 1");
    assert!(degraded.any(is_counted), "{metrics}");
}
