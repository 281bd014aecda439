//! After a long stall of the store, a handler that is still alive gets its key back before a retry
//! can take it. These tests use the default lease of 30 seconds.

use std::time::Duration;

use futures_util::FutureExt as _;
use idempotent_runtime::{
    Settings,
    testing::{Fault, Operation},
};
use idempotent_tests::{
    http::{hang_up, keyed, send, until},
    log::Log,
    service::{Replica, Run, Service},
};
use tokio::{
    task::unconstrained,
    time::{Instant, sleep},
};

use super::millis;

const SECOND: Duration = Duration::from_secs(1);
const WRITES: [Operation; 4] = [
    Operation::Claim,
    Operation::Renew,
    Operation::Complete,
    Operation::Release,
];
const STALLS: [fn(&Replica); 3] = [
    |replica| replica.link.down(Fault::Fail),
    |replica| stall(replica, Fault::Fail),
    |replica| stall(replica, Fault::Hang),
];

fn service() -> Service {
    let mut service = Service::default();
    service.settings = Settings::default().wait(Duration::ZERO);
    service.on_store_failure = None;
    service
}

/// The store still answers probes, like a paused Redis or a locked table.
fn stall(replica: &Replica, fault: Fault) {
    for write in WRITES {
        replica.link.always(write, fault);
    }
}

/// Retries the key `k` about once a second.
async fn retry_for(replica: &Replica, time: Duration) {
    let end = Instant::now() + time;
    while Instant::now() < end {
        assert_eq!(replica.send("/", "x").await.status, 503);
        sleep(SECOND).await;
    }
}

async fn assert_runs_at_once(replica: &Replica, path: &str) {
    let began = Instant::now();
    let reply = replica.spawn_with(path, "new", "x").await.unwrap();
    reply.assert_fresh(201);
    assert_eq!(began.elapsed(), Duration::ZERO);
}

/// Ends the stall for the replica that gets the retries, and a second later for the owner of the
/// key. Returns when a retry has got a success.
async fn recover(owner: &Replica, other: &Replica) {
    other.link.heal();
    let retries = async {
        while other.send("/", "x").await.status != 201 {
            sleep(millis(100)).await;
        }
    };
    let recovery = async {
        sleep(SECOND).await;
        owner.link.heal();
        sleep(SECOND * 10).await;
        owner.open_gate();
    };
    tokio::join!(retries, recovery);
}

#[tokio::test(start_paused = true)]
async fn a_retry_does_not_overtake_a_handler_that_is_running_or_has_ended() {
    // The stall ends at each phase of the owner's backoff.
    for (fault, seconds) in STALLS
        .iter()
        .flat_map(|fault| (31..38).map(move |n| (fault, n)))
    {
        for ends_in_the_stall in [false, true] {
            let service = service();
            let owner = service.replica().next_run(Run::new().waits_at_gate());
            let other = service.replica();
            let first = owner.spawn("/", "x");
            until(|| service.runs.count() == 1).await;
            fault(&owner);
            fault(&other);
            if ends_in_the_stall {
                owner.open_gate();
            }
            retry_for(&other, SECOND * seconds).await;

            recover(&owner, &other).await;
            first.await.unwrap().assert_fresh(201);
            assert_eq!(service.runs.count(), 1, "{seconds} s, {ends_in_the_stall}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_does_not_overtake_a_handler_if_the_stall_returns_at_once() {
    for (index, fault) in STALLS.iter().enumerate() {
        for seconds in [5, 10] {
            let service = service();
            let owner = service.replica().next_run(Run::new().waits_at_gate());
            let other = service.replica();
            let first = owner.spawn("/", "x");
            until(|| service.runs.count() == 1).await;
            fault(&owner);
            fault(&other);
            retry_for(&other, SECOND * 36).await;

            // The store works for too short a time for the owner to notice.
            other.link.heal();
            sleep(SECOND).await;
            other.send("/", "x").await.assert_fresh(503);
            fault(&other);
            retry_for(&other, SECOND * seconds).await;

            recover(&owner, &other).await;
            first.await.unwrap().assert_fresh(201);
            assert_eq!(service.runs.count(), 1, "stall {index}, {seconds} s");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiting_request_waits_longer_if_the_stall_returns() {
    let replica = service().replica();
    stall(&replica, Fault::Fail);
    retry_for(&replica, SECOND * 36).await;
    replica.link.heal();
    replica.send("/", "x").await.assert_fresh(503);
    let waiting = replica.spawn("/", "x");

    // The claims of a handler that fails open do not wait, so they show the second stall.
    stall(&replica, Fault::Fail);
    for _ in 0..3 {
        replica.send("/open", "x").await.assert_fresh(503);
        sleep(millis(700)).await;
    }
    replica.link.heal();
    replica.send("/open", "x").await.assert_fresh(201);
    let recovered = Instant::now();
    waiting.await.unwrap().assert_fresh(201);
    assert_eq!(recovered.elapsed(), SECOND * 3);
}

/// The store works for two seconds in every seven, which is less than the wait after a stall.
#[tokio::test(start_paused = true)]
async fn a_store_that_keeps_stalling_restarts_the_wait_only_once() {
    let service = service();
    let replica = service.replica();
    stall(&replica, Fault::Fail);
    retry_for(&replica, SECOND * 36).await;
    let mut has_served = Vec::new();
    for round in 0..4 {
        let runs = service.runs.count();
        replica.link.heal();
        for step in 0..14 {
            if step == 4 {
                stall(&replica, Fault::Fail);
            }
            drop(replica.spawn_with("/", &format!("{round}-{step}"), "x"));
            sleep(millis(500)).await;
        }
        has_served.push(service.runs.count() > runs);
    }
    assert_eq!(has_served, [false, false, true, true]);
}

/// No write ever fails, because each client gives up first.
#[tokio::test(start_paused = true)]
async fn clients_that_disconnect_show_a_stall() {
    let service = service();
    let replica = service.replica_with(Settings::default().store_timeout(SECOND * 5));
    stall(&replica, Fault::Hang);
    for key in 0..10 {
        let request = keyed("/", &key.to_string(), "x");
        hang_up(&replica.app, request, SECOND * 2).await;
    }
    replica.link.heal();
    replica.send("/", "x").await.assert_fresh(503);
}

#[tokio::test(start_paused = true)]
async fn the_first_claim_is_released_and_later_ones_wait_for_three_seconds() {
    let service = service();
    let replica = service.replica();
    stall(&replica, Fault::Fail);
    retry_for(&replica, SECOND * 20).await;
    replica.link.heal();
    replica.send("/", "x").await.assert_fresh(503);
    let recovered = Instant::now();
    replica.link.next(Operation::Release, Fault::Fail);
    sleep(SECOND * 2).await;

    replica.send("/", "x").await.assert_fresh(201);
    assert_eq!(recovered.elapsed(), SECOND * 3);
    assert_runs_at_once(&replica, "/").await;
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "much-time"), ignore = "takes seconds")]
async fn the_first_claim_is_released_although_the_retry_queue_is_full() {
    let service = service();
    let replica = service.replica();
    stall(&replica, Fault::Fail);
    retry_for(&replica, SECOND * 37).await;
    replica.link.heal();
    let slowly = Fault::Delay(millis(80));
    replica.link.always(Operation::Release, slowly);
    for key in 0..11_000 {
        let abandoned = send(&replica.app, keyed("/", &key.to_string(), "x"));
        assert!(unconstrained(abandoned).now_or_never().is_none());
    }

    replica.send("/", "x").await.assert_fresh(503);
    sleep(SECOND * 3).await;
    replica.send("/", "x").await.assert_fresh(201);
}

#[tokio::test(start_paused = true)]
async fn a_late_copy_of_the_first_release_does_not_free_the_key_of_a_running_handler() {
    let service = service();
    let replica = service.replica().next_run(Run::new().waits_at_gate());
    replica.link.always(Operation::Claim, Fault::Fail);
    retry_for(&replica, SECOND * 20).await;
    replica.runtime.drain(SECOND * 5).await.unwrap();
    replica.link.heal();
    let late = Fault::Late(SECOND * 5);
    replica.link.next(Operation::Release, late);

    let retries = async { while replica.send("/", "x").await.status != 201 {} };
    let duplicate = async {
        sleep(SECOND * 6).await;
        service.replica().send("/", "x").await.assert_fresh(409);
        replica.open_gate();
    };
    tokio::join!(retries, duplicate);
    assert_eq!(service.runs.count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_released_claim_is_not_reported_as_a_duplicate() {
    let (log, _guard) = Log::begin();
    let service = service();
    let owner = service.replica().next_run(Run::new().delay_ms(1000));
    let other = service.replica();
    let first = owner.spawn("/", "x");
    until(|| service.runs.count() == 1).await;
    stall(&owner, Fault::Fail);
    stall(&other, Fault::Fail);
    retry_for(&other, SECOND * 36).await;

    // The record arrives between the claim of the retry and its release.
    other.link.heal();
    other.link.always(Operation::Release, Fault::Hang);
    other.send("/", "x").await.assert_fresh(503);
    owner.link.heal();
    first.await.unwrap().assert_fresh(201);
    owner.runtime.drain(SECOND * 5).await.unwrap();
    assert_eq!(log.with("ERROR"), [""; 0]);
}

/// A frozen server executes the commands in its sockets when it thaws.
#[tokio::test(start_paused = true)]
async fn a_claim_that_arrives_at_the_end_of_a_stall_is_released() {
    let service = service();
    let replica = service.replica();
    let stall = SECOND * 100;
    replica.link.down(Fault::Fail);
    replica.link.next(Operation::Claim, Fault::Late(stall));
    retry_for(&replica, stall).await;
    replica.link.heal();
    sleep(SECOND * 3).await;
    service.replica().send("/", "x").await.assert_fresh(201);
}

#[tokio::test(start_paused = true)]
async fn a_short_outage_adds_no_wait_however_long_the_service_is_idle_afterwards() {
    for idle in [1, 10, 60] {
        let replica = service().replica();
        stall(&replica, Fault::Fail);
        retry_for(&replica, SECOND * 10).await;
        replica.link.heal();
        sleep(SECOND * idle).await;
        assert_runs_at_once(&replica, "/").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_outage_adds_no_wait_once_it_is_long_past() {
    let replica = service().replica();
    replica.link.down(Fault::Fail);
    retry_for(&replica, SECOND * 60).await;
    replica.link.heal();
    sleep(SECOND * 15).await;
    assert_runs_at_once(&replica, "/").await;
}

#[tokio::test(start_paused = true)]
async fn a_database_that_wakes_up_adds_no_wait() {
    let replica = service().replica_with(Settings::default().store_timeout(SECOND * 20));
    sleep(SECOND * 600).await;
    replica
        .link
        .next(Operation::Claim, Fault::Delay(SECOND * 18));
    replica.send("/", "x").await.assert_fresh(201);
    assert_runs_at_once(&replica, "/").await;
}

#[tokio::test(start_paused = true)]
async fn a_store_that_is_slow_for_a_short_lease_rejects_no_claim() {
    let settings = Settings::default().store_timeout(SECOND * 3);
    let replica = service().replica_with(settings.lease(SECOND * 4));
    stall(&replica, Fault::Delay(SECOND * 2));
    for key in ["a", "b", "c"] {
        let reply = replica.spawn_with("/", key, "x").await;
        reply.unwrap().assert_fresh(201);
    }
}

#[tokio::test(start_paused = true)]
async fn a_flood_with_some_successes_adds_no_wait() {
    let replica = service().replica();
    for round in 0..6 {
        stall(&replica, Fault::Fail);
        retry_for(&replica, SECOND * 8).await;
        replica.link.heal();
        let reply = replica.spawn_with("/", &round.to_string(), "x").await;
        reply.unwrap().assert_fresh(201);
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_fails_open_does_not_wait() {
    let replica = service().replica();
    stall(&replica, Fault::Fail);
    retry_for(&replica, SECOND * 36).await;
    replica.link.heal();
    assert_runs_at_once(&replica, "/open").await;
}

#[tokio::test(start_paused = true)]
async fn a_short_lease_has_a_short_wait() {
    let replica = service().replica_with(Settings::default().lease(SECOND * 3));
    stall(&replica, Fault::Fail);
    retry_for(&replica, SECOND * 4).await;
    replica.link.heal();
    replica.send("/", "x").await.assert_fresh(503);
    let recovered = Instant::now();
    replica.send("/", "x").await.assert_fresh(201);
    assert_eq!(recovered.elapsed(), SECOND);
}
