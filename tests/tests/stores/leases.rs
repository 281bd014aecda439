//! A key belongs to the request that is running, and not for much longer than its replica lives.

use std::time::Duration;

use idempotent_runtime::testing::Fault;
use idempotent_tests::{
    http::until,
    service::{Run, Service},
};
use tokio::time::{Instant, sleep};

/// The shortest lease that a service can have.
const LEASE: Duration = Duration::from_secs(1);

pub(crate) async fn a_handler_may_run_longer_than_its_lease(service: Service) {
    let settings = service.settings.clone().lease(LEASE);
    let replicas = [0, 1].map(|_| service.replica_with(settings.clone()));
    let first = replicas[0]
        .clone()
        .next_run(Run::new().delay_ms(2500))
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
    let living = service.replica_with(settings);
    living.send("/", "tea").await.assert_fresh(201);
    let waited = start.elapsed();
    assert!(
        (LEASE..LEASE * 4).contains(&waited),
        "the retry ran after {waited:?}"
    );
    assert_eq!(service.runs.count(), 2);
}

/// The first replica is cut off for longer than its lease. A second one takes the key over, and
/// then the run of the first one fails.
pub(crate) async fn a_late_failure_does_not_free_the_key_of_another_run(service: Service) {
    let settings = service.settings.clone().lease(LEASE);
    let one = service
        .replica_with(settings.clone())
        .next_run(Run::new().delay_ms(2000).status(502));
    let two = service
        .replica_with(settings)
        .next_run(Run::new().delay_ms(1500));
    let failing = one.spawn("/", "tea");
    until(|| service.runs.count() == 1).await;
    one.link.down(Fault::Fail);
    let second = two.spawn("/", "tea");
    until(|| service.runs.count() == 2).await;
    one.link.heal();
    assert_eq!(failing.await.unwrap().status, 502);
    sleep(LEASE / 10).await;
    let third = two.spawn("/", "tea");
    let (second, third) = (second.await.unwrap(), third.await.unwrap());
    second.assert_fresh(201);
    third.assert_replayed(201);
    assert_eq!((service.runs.count(), second.body), (2, third.body));
}
