//! No queue of the engine holds up other requests, or lets their leases end.

use std::time::Duration;

use futures_util::future::join_all;
use idempotent_runtime::{
    Health,
    testing::{Fault, Operation},
};
use idempotent_tests::service::{LEASE, Run, Service};
use tokio::time::sleep;

use super::millis;

#[tokio::test(start_paused = true)]
async fn concurrent_health_checks_share_one_result() {
    let replica = Service::default().replica();
    replica
        .link
        .always(Operation::Claim, Fault::Delay(millis(5)));
    let checks = join_all((0..1000).map(|_| replica.runtime.health())).await;
    assert!(checks.iter().all(Health::is_guarded));
    assert_eq!(replica.link.seen(Operation::Claim), 1);

    replica.link.down(Fault::Fail);
    assert!(!replica.runtime.health().await.is_guarded());
}

#[tokio::test(start_paused = true)]
async fn health_checks_whose_clients_leave_do_not_pile_up_in_the_store() {
    let replica = Service::default().replica();
    replica
        .link
        .always(Operation::Claim, Fault::Delay(millis(50)));
    for _ in 0..40 {
        drop(tokio::time::timeout(millis(1), replica.runtime.health()).await);
    }
    assert_eq!(replica.link.seen(Operation::Claim), 1);
}

/// 32 commands of 80 ms at a time would need five seconds for all requests.
#[tokio::test(start_paused = true)]
async fn no_lease_ends_while_its_renewal_or_its_record_waits_in_a_queue() {
    for slow in [Operation::Renew, Operation::Complete] {
        let service = Service::default();
        let run = Run::new().delay_ms(if slow == Operation::Renew { 9000 } else { 0 });
        let one = service.replica().other_runs(run);
        let keys: Vec<_> = (0..2000).map(|number| number.to_string()).collect();
        one.link.always(slow, Fault::Delay(millis(80)));
        if slow == Operation::Complete {
            for _ in &keys {
                one.link.next(slow, Fault::Hang);
                one.link.next(slow, Fault::Hang);
            }
        }
        for key in &keys {
            drop(one.spawn_with("/closed", key, "x"));
        }
        sleep(LEASE + millis(1200)).await;

        let two = service.replica_with(service.settings.clone().wait(Duration::ZERO));
        join_all(keys.iter().map(|key| two.spawn_with("/closed", key, "x"))).await;
        assert_eq!(service.runs.count(), keys.len(), "{slow:?}");
    }
}

/// The renewals are due after 1 s, and the store answers none of them.
#[tokio::test(start_paused = true)]
async fn renewals_wait_for_each_other_only_until_the_last_third_of_the_lease() {
    let service = Service::default();
    let one = service
        .replica_with(service.settings.clone().store_timeout(LEASE))
        .other_runs(Run::new().delay_ms(9000));
    one.link.always(Operation::Renew, Fault::Hang);
    for key in 0..40 {
        drop(one.spawn_with("/", &key.to_string(), "x"));
    }
    sleep(millis(1900)).await;
    assert_eq!(one.link.seen(Operation::Renew), 32);
    sleep(millis(200)).await;
    assert_eq!(one.link.seen(Operation::Renew), 40);
}
