//! Duplicates in one process: the first one asks the store, and the others wait for its result.

use std::time::Duration;

use idempotent_runtime::{
    Settings,
    testing::{Fault, Operation},
};
use idempotent_tests::{
    http::{hang_up, keyed, until},
    service::{Run, Service},
};
use tokio::time::sleep;

use super::millis;

#[tokio::test(start_paused = true)]
async fn duplicates_of_one_process_ask_the_store_once() {
    let service = Service::default();
    let one = service.replica().next_run(Run::new().delay_ms(1000));
    let replies: Vec<_> = (0..20).map(|_| one.spawn("/", "x")).collect();
    let mut replayed = 0;
    for reply in replies {
        let reply = reply.await.unwrap();
        assert_eq!(
            (reply.status.as_u16(), reply.text().as_str()),
            (201, "run 1")
        );
        replayed += usize::from(reply.is_replay());
    }
    assert_eq!((service.runs.count(), replayed), (1, 19));
    assert_eq!(one.link.seen(Operation::Claim), 1);
}

#[tokio::test(start_paused = true)]
async fn only_one_request_of_a_process_waits_for_another_replica() {
    let service = Service::default();
    let (one, two) = (
        service.replica().next_run(Run::new().delay_ms(1000)),
        service.replica(),
    );
    let first = one.spawn("/", "x");
    until(|| service.runs.count() == 1).await;
    let replies: Vec<_> = (0..20).map(|_| two.spawn("/", "x")).collect();
    for reply in replies {
        reply.await.unwrap().assert_replayed(201);
    }
    first.await.unwrap().assert_fresh(201);
    // It asks again after longer and longer pauses.
    assert!(
        two.link.seen(Operation::Claim) <= 12,
        "{}",
        two.link.seen(Operation::Claim)
    );
}

#[tokio::test(start_paused = true)]
async fn duplicates_go_on_waiting_when_the_first_one_leaves() {
    let service = Service::default();
    let (one, two) = (
        service.replica().next_run(Run::new().delay_ms(2000)),
        service.replica(),
    );
    let first = one.spawn("/", "x");
    until(|| service.runs.count() == 1).await;
    let leaving = two.app.clone();
    let leaving = tokio::spawn(async move {
        hang_up(&leaving, keyed("/", "k", "x"), millis(500)).await;
    });
    sleep(millis(100)).await;
    let staying = two.spawn("/", "x");
    leaving.await.unwrap();
    staying.await.unwrap().assert_replayed(201);
    first.await.unwrap().assert_fresh(201);
    assert_eq!(service.runs.count(), 1);
}

/// The first request of this process has another body than the record. The second one has the body
/// of the record.
#[tokio::test(start_paused = true)]
async fn a_retry_gets_its_response_although_another_body_came_first() {
    let service = Service::default();
    let (one, two) = (service.replica(), service.replica());
    let first = one.send("/", "x").await;
    two.link.next(Operation::Claim, Fault::Delay(millis(50)));
    let wrong = two.spawn("/", "another body");
    sleep(millis(10)).await;
    let right = two.send("/", "x").await;
    right.assert_replayed(201);
    assert_eq!(right.body, first.body);
    assert_eq!(wrong.await.unwrap().problem(), "urn:idempotency:key-reused");
}

#[tokio::test(start_paused = true)]
async fn after_a_failure_without_the_store_a_retry_runs() {
    let service = Service::default();
    let one = service
        .replica()
        .next_run(Run::new().delay_ms(100).status(502));
    one.link.down(Fault::Fail);
    assert_eq!(one.send("/", "x").await.status, 502);
    one.send("/", "x").await.assert_fresh(201);
    one.send("/", "x").await.assert_replayed(201);
    assert_eq!(service.runs.count(), 2);
}

/// With a waiting time of zero, too, a retry gets the record that the first duplicate finds.
/// The client corrects its request, while the store is still removing the claim of the first one.
#[tokio::test(start_paused = true)]
async fn after_a_failure_the_key_can_be_used_with_another_body() {
    let service = Service::default();
    let settings = Settings::default().store_timeout(millis(2000));
    let one = service
        .replica_with(settings)
        .next_run(Run::new().status(400));
    for _ in 0..2 {
        one.link
            .next(Operation::Release, Fault::Delay(millis(1500)));
    }
    assert_eq!(one.send("/", "x").await.status, 400);
    one.next_run(Run::new())
        .send("/", "y")
        .await
        .assert_fresh(201);
}

#[tokio::test(start_paused = true)]
async fn duplicates_that_do_not_wait_get_the_record_as_well() {
    let service = Service::default();
    let settings = Settings::default().wait(millis(0));
    let (one, two) = (service.replica(), service.replica_with(settings));
    let first = one.send("/", "x").await;
    for _ in 0..2 {
        two.link.next(Operation::Claim, Fault::Delay(millis(20)));
    }
    let replies: Vec<_> = (0..5).map(|_| two.spawn("/", "x")).collect();
    let other = two.spawn("/", "another body");
    for reply in replies {
        let reply = reply.await.unwrap();
        reply.assert_replayed(201);
        assert_eq!(&reply.body, &first.body);
    }
    assert_eq!(other.await.unwrap().problem(), "urn:idempotency:key-reused");
}

#[tokio::test(start_paused = true)]
async fn after_a_panic_one_waiting_duplicate_runs() {
    for is_down in [false, true] {
        let service = Service::default();
        let one = service
            .replica()
            .next_run(Run::new().delay_ms(200).panics())
            .next_run(Run::new().delay_ms(200));
        if is_down {
            one.link.down(Fault::Fail);
        }
        let first = one.spawn("/", "x");
        until(|| service.runs.count() == 1).await;
        let duplicates: Vec<_> = (0..10).map(|_| one.spawn("/", "x")).collect();
        assert!(first.await.unwrap_err().is_panic());
        for reply in duplicates {
            assert_eq!(reply.await.unwrap().text(), "run 2");
        }
        assert_eq!((service.runs.count(), one.runtime.in_flight()), (2, 0));
        one.link.heal();
        one.runtime.drain(Duration::from_secs(10)).await.unwrap();
    }
}

/// If the handler has begun, the duplicates get its response. If not, one of them runs.
#[tokio::test(start_paused = true)]
async fn a_client_that_leaves_causes_no_second_run() {
    for fault in [
        None,
        Some(Fault::Fail),
        Some(Fault::LoseReply),
        Some(Fault::Hang),
    ] {
        for moment in (0..420).step_by(7) {
            let service = Service::default();
            let one = service.replica().next_run(Run::new().delay_ms(200));
            if let Some(fault) = fault {
                one.link.next(Operation::Claim, fault);
                one.link.next(Operation::Complete, fault);
            } else {
                one.link.next(Operation::Claim, Fault::Delay(millis(50)));
                one.link.next(Operation::Complete, Fault::Delay(millis(50)));
            }
            let first = one.spawn("/", "x");
            sleep(millis(1)).await;
            let duplicates: Vec<_> = (0..5).map(|_| one.spawn("/", "x")).collect();
            sleep(millis(moment)).await;
            first.abort();
            let had_begun = service.runs.count() == 1;
            let mut replays = 0;
            for reply in duplicates {
                let reply = reply.await.unwrap();
                let run = (reply.status.as_u16(), reply.text());
                assert_eq!(run, (201, "run 1".to_owned()), "{fault:?} {moment}");
                replays += usize::from(reply.is_replay());
            }
            let expected = if had_begun { 5 } else { 4 };
            assert_eq!(replays, expected, "{fault:?} {moment}");
            one.runtime.drain(Duration::from_secs(10)).await.unwrap();
            assert_eq!(service.effects.count(), 1, "{fault:?} {moment}");
            service.replica().send("/", "x").await.assert_replayed(201);
        }
    }
}

/// The key is not blocked after the rejection.
#[tokio::test(start_paused = true)]
async fn a_request_over_max_in_flight_leaves_its_key_free() {
    let service = Service::default();
    let settings = Settings::default().max_in_flight(1);
    let one = service
        .replica_with(settings)
        .next_run(Run::new().delay_ms(1000));
    let busy = one.spawn_with("/", "other", "x");
    until(|| service.runs.count() == 1).await;
    let rejected: Vec<_> = (0..20).map(|_| one.spawn("/", "x")).collect();
    for reply in rejected {
        let reply = reply.await.unwrap();
        let problem = reply.problem();
        assert!(
            problem.ends_with("overloaded")
                || reply.status == 201
                || problem.ends_with("in-flight"),
            "{problem}"
        );
    }
    busy.await.unwrap().assert_fresh(201);
    sleep(millis(1000)).await;
    let reply = one.send("/", "x").await;
    assert_eq!(reply.status, 201);
    assert_eq!(service.runs.count(), 2);
}

#[tokio::test(start_paused = true)]
async fn of_two_bodies_with_one_key_one_is_rejected() {
    for down in [false, true] {
        let service = Service::default();
        let one = service.replica().next_run(Run::new().delay_ms(100));
        if down {
            one.link.down(Fault::Fail);
        }
        let replies: Vec<_> = (0..20)
            .map(|n| {
                (
                    n % 2,
                    one.spawn("/", if n % 2 == 0 { "x" } else { "another" }),
                )
            })
            .collect();
        for (kind, reply) in replies {
            let reply = reply.await.unwrap();
            if kind == 0 {
                assert_eq!(
                    (reply.status.as_u16(), reply.text()),
                    (201, "run 1".to_owned())
                );
            } else {
                assert_eq!(reply.problem(), "urn:idempotency:key-reused");
            }
        }
        assert_eq!(service.runs.count(), 1);
    }
}
