//! A key belongs to the request that is running, and not for much longer than its replica lives.

use std::{convert::Infallible, time::Duration};

use idempotent_runtime::testing::Fault;
use idempotent_tests::{
    http::until,
    log::Log,
    service::{Run, Service},
};
use tokio::time::{Instant, sleep};

/// The shortest lease that a service can have.
const LEASE: Duration = Duration::from_secs(1);

pub(crate) async fn a_handler_may_run_longer_than_its_lease(service: Service) {
    // On a busy machine, a renewal can be a second late. That would lose the shortest lease.
    let settings = service
        .settings
        .clone()
        .lease(3 * LEASE)
        .wait(Duration::from_mins(1));
    let replicas = [0, 1].map(|_| service.replica_with(settings.clone()));
    let first = replicas[0]
        .clone()
        .next_run(Run::new().delay_ms(7500))
        .spawn("/", "tea");
    until(|| service.runs.count() == 1).await;
    let duplicates = [replicas[0].spawn("/", "tea"), replicas[1].spawn("/", "tea")];
    first.await.unwrap().assert_fresh(201);
    for duplicate in duplicates {
        duplicate.await.unwrap().assert_replayed(201);
    }
    assert_eq!(service.runs.count(), 1);
}

pub(crate) async fn a_dead_replica_frees_its_key_after_the_lease(service: Service) {
    let settings = service.settings.clone().lease(LEASE);
    let dying = service
        .replica_with(settings.clone())
        .next_run(Run::new().delay_ms(60_000));
    let start = Instant::now();
    let lost = dying.spawn("/", "tea");
    until(|| service.runs.count() == 1).await;
    dying.link.down(Fault::Hang);
    lost.abort();
    let living = service.replica_with(settings.wait(15 * LEASE));
    living.send("/", "tea").await.assert_fresh(201);
    let waited = start.elapsed();
    assert!(waited >= LEASE, "the retry ran after {waited:?}");
    service.assert_within_if_paused(start, 4 * LEASE);
    assert_eq!(service.runs.count(), 2);
}

/// The first replica is cut off for longer than its lease. A second one takes the key over, and
/// then the run of the first one fails.
pub(crate) async fn a_late_failure_does_not_free_the_key_of_another_run(service: Service) {
    let service = service.with_long_lease();
    let one = service
        .replica_with(service.settings.clone().lease(LEASE))
        .next_run(Run::new().waits_at_gate().status(502));
    let two = service.replica().next_run(Run::new().waits_at_gate());
    let three = service.replica_with(service.settings.clone().wait(Duration::ZERO));
    let failing = one.spawn("/", "tea");
    until(|| service.runs.count() == 1).await;
    one.link.down(Fault::Fail);
    let second = two.spawn("/", "tea");
    until(|| service.runs.count() == 2).await;

    one.link.heal();
    one.open_gate();
    assert_eq!(failing.await.unwrap().status, 502);
    one.runtime.drain(Duration::from_mins(1)).await.unwrap();
    three.send("/", "tea").await.assert_fresh(409);

    two.open_gate();
    let second = second.await.unwrap();
    second.assert_fresh(201);
    let retry = service.replica().send("/", "tea").await;
    retry.assert_replayed(201);
    assert_eq!((service.runs.count(), second.body), (2, retry.body));
}

pub(crate) async fn a_handler_that_hangs_is_logged_once_and_keeps_its_key(service: Service) {
    let (log, _guard) = Log::begin();
    let settings = service.settings.clone().lease(LEASE).wait(Duration::ZERO);
    let replica = service
        .replica_with(settings)
        .next_run(Run::new().waits_at_gate());
    let hanging = replica.spawn("/", "tea");
    let job = async || {
        sleep(30 * LEASE).await;
        Ok::<_, Infallible>(())
    };
    let runtime = replica.runtime.clone();
    tokio::spawn(async move { runtime.once("job", Duration::from_hours(1), job).await });

    sleep(LEASE * 19 / 2).await;
    assert_eq!(log.with("still running"), [""; 0]);
    for time in [LEASE, 30 * LEASE] {
        sleep(time).await;
        let warnings = log.with("WARN a handler is still running after 10s");
        assert_eq!(warnings.len(), 1);
        assert!(warnings[0].contains("handler="), "{warnings:?}");
        replica.send("/", "tea").await.assert_fresh(409);
    }
    replica.open_gate();
    hanging.await.unwrap().assert_fresh(201);
    assert_eq!(service.runs.count(), 1);
}
