//! A request that does not succeed leaves its key free, and a success is stored in spite of
//! failures.

use idempotent_runtime::testing::{Fault, Operation};
use idempotent_tests::{
    http::{
        Outcome::{Fresh, Replayed},
        until,
    },
    service::{LEASE, Run, Service},
};
use tokio::time::Instant;

use crate::duplicates::{replays, send_to_all};

pub(crate) async fn a_failure_frees_the_key(service: Service) {
    let service = service.with_long_lease();
    let replicas = [0, 1].map(|_| {
        service
            .replica()
            .next_run(Run::new().status(502))
            .next_run(Run::new().status(400))
    });
    let start = Instant::now();
    for (replica, status) in [(0, 502), (1, 502), (0, 400), (1, 400)] {
        replicas[replica]
            .send("/", "tea")
            .await
            .assert_fresh(status);
    }
    // A slow store may get the release after the response. Then another request may use the key.
    replicas[1].runtime.drain(20 * LEASE).await.unwrap();
    replicas[0].send("/", "coffee").await.assert_fresh(201);
    service.assert_within_if_paused(start, LEASE / 2);
    replicas[1].send("/", "coffee").await.assert_replayed(201);
    assert_eq!(service.runs.count(), 5);
}

pub(crate) async fn a_panic_frees_the_key(service: Service) {
    let service = service.with_long_lease();
    let replicas = [
        service.replica().next_run(Run::new().delay_ms(10).panics()),
        service.replica(),
    ];
    assert!(replicas[0].spawn("/", "tea").await.unwrap_err().is_panic());
    let start = Instant::now();
    replicas[1].send("/", "tea").await.assert_fresh(201);
    service.assert_within_if_paused(start, LEASE / 2);
    replicas[0].send("/", "tea").await.assert_replayed(201);
}

pub(crate) async fn after_a_failure_one_waiting_duplicate_runs(service: Service) {
    let service = service.with_long_lease();
    let replicas = [
        service
            .replica()
            .next_run(Run::new().delay_ms(500).status(502)),
        service.replica(),
    ]
    .map(|one| one.other_runs(Run::new().delay_ms(100)));
    let first = replicas[0].spawn("/", "tea");
    until(|| service.runs.count() == 1).await;
    let duplicates = send_to_all(&replicas, 10);
    first.await.unwrap().assert_fresh(502);
    assert_eq!(replays(duplicates, "run 2").await, 9);
    assert_eq!(service.runs.count(), 2);
}

pub(crate) async fn the_handler_finishes_when_its_client_leaves(service: Service) {
    let service = service.with_long_lease();
    let replicas = [
        service.replica().next_run(Run::new().delay_ms(500)),
        service.replica(),
    ];
    let first = replicas[0].spawn("/", "tea");
    until(|| service.runs.count() == 1).await;
    first.abort();
    replicas[1].send("/", "tea").await.assert_replayed(201);
    assert_eq!((service.runs.count(), service.effects.count()), (1, 1));
}

/// The request finds its own claim when it claims the key again.
pub(crate) async fn a_lost_answer_to_a_claim_costs_nothing(service: Service) {
    let service = service.with_long_lease();
    let replicas = [service.replica(), service.replica()];
    replicas[0].link.next(Operation::Claim, Fault::LoseReply);
    let start = Instant::now();
    replicas[0].send("/closed", "tea").await.assert_fresh(201);
    service.assert_within_if_paused(start, LEASE / 2);
    replicas[1]
        .send("/closed", "tea")
        .await
        .assert_replayed(201);
}

pub(crate) async fn a_response_that_could_not_be_stored_is_stored_later(service: Service) {
    let replicas = [service.replica(), service.replica()];
    for fault in [Fault::Fail, Fault::LoseReply, Fault::Late(LEASE / 100)] {
        let key = format!("{fault:?}");
        replicas[0].link.next(Operation::Complete, fault);
        let first = replicas[0].spawn_with("/", &key, "tea").await.unwrap();
        assert_eq!(first.outcome(), Fresh(201), "{fault:?}");
        for replica in [&replicas[1], &replicas[0]] {
            let retry = replica.spawn_with("/", &key, "tea").await.unwrap();
            assert_eq!(
                (retry.outcome(), &retry.body),
                (Replayed(201), &first.body),
                "{fault:?}"
            );
        }
    }
    // The request does not know whether its response is stored, so it must not release the key.
    assert_eq!(replicas[0].link.seen(Operation::Release), 0);
}
