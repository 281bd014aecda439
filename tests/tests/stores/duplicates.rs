//! A duplicate gets the response to the first request, and does not run.

use std::time::Duration;

use idempotent_tests::{
    http::{Reply, until},
    service::{Replica, Run, Service},
};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

const SECOND: Duration = Duration::from_secs(1);

pub(crate) async fn a_retry_gets_the_first_response(service: Service) {
    let replicas = [service.replica(), service.replica()];
    let first = replicas[0].send("/", "tea").await;
    first.assert_fresh(201);
    assert_eq!(first.text().as_str(), "run 1");
    // The last replica starts after the first request has ended.
    for replica in [&replicas[0], &replicas[1], &service.replica()] {
        let mut retry = replica.send("/", "tea").await;
        assert_eq!(retry.headers.remove("x-idempotent-replay").unwrap(), "true");
        assert_eq!(retry, first);
    }
    assert_eq!(service.runs.count(), 1);
}

pub(crate) async fn duplicates_on_two_replicas_run_once(service: Service) {
    let service = service.with_long_lease();
    let replicas = [0, 1].map(|_| service.replica().other_runs(Run::new().delay_ms(300)));
    let sent = send_to_all(&replicas, 40);
    assert_eq!(replays(sent, "run 1").await, 39);
    assert_eq!(service.runs.count(), 1);
}

pub(crate) async fn a_waiting_duplicate_gets_the_response_at_once(service: Service) {
    let service = service.with_long_lease();
    let replicas = [
        service.replica().next_run(Run::new().delay_ms(500)),
        service.replica(),
    ];
    let first = replicas[0].spawn("/", "tea");
    until(|| service.runs.count() == 1).await;
    let duplicates = send_to_all(&replicas, 10);
    first.await.unwrap().assert_fresh(201);
    let end = Instant::now();
    assert_eq!(replays(duplicates, "run 1").await, 10);
    service.assert_within_if_paused(end, SECOND);
}

pub(crate) async fn a_duplicate_is_rejected_when_its_waiting_time_is_over(service: Service) {
    let service = service.with_long_lease();
    let settings = service.settings.clone().wait(SECOND);
    let replicas = [0, 1].map(|_| {
        service
            .replica_with(settings.clone())
            .other_runs(Run::new().delay_ms(60_000))
    });
    let first = replicas[0].spawn("/", "tea");
    until(|| service.runs.count() == 1).await;
    let start = Instant::now();
    for duplicate in send_to_all(&replicas, 50) {
        let reply = duplicate.await.unwrap();
        assert_eq!(reply.problem(), "urn:idempotency:in-flight");
        assert_eq!(reply.headers["retry-after"], "1");
    }
    assert!(start.elapsed() >= SECOND);
    service.assert_within_if_paused(start, SECOND * 3);
    assert_eq!(service.runs.count(), 1);
    first.abort();
}

/// Such a duplicate may find neither the running request nor its record if the store does not read
/// both at once.
pub(crate) async fn a_duplicate_at_the_end_of_a_run_does_not_run(service: Service) {
    let service = service.with_long_lease();
    let replicas = [0, 1].map(|_| service.replica().other_runs(Run::new().delay_ms(100)));
    for round in 0..10 {
        let start = Instant::now();
        let keys: Vec<_> = (0..20).map(|n| format!("{round}-{n}")).collect();
        let mut sent: Vec<_> = keys
            .iter()
            .map(|key| spawn_with_retries(&replicas[0], key))
            .collect();
        sleep(Duration::from_millis(50)).await;
        for step in 0..30 {
            sleep(Duration::from_millis(3)).await;
            let replica = &replicas[step % 2];
            sent.extend(keys.iter().map(|key| spawn_with_retries(replica, key)));
        }
        for reply in sent {
            assert_eq!(reply.await.unwrap().status, 201);
        }
        // No request has needed a retry.
        service.assert_within_if_paused(start, SECOND);
    }
    assert_eq!(service.runs.count(), 200);
}

pub(crate) async fn requests_with_other_keys_do_not_wait(service: Service) {
    let service = service.with_long_lease();
    let replicas = [0, 1].map(|_| service.replica().other_runs(Run::new().until_runs(50)));
    let start = Instant::now();
    let sent: Vec<_> = (0..50)
        .map(|n| spawn_with_retries(&replicas[n % 2], &n.to_string()))
        .collect();
    for reply in sent {
        reply.await.unwrap().assert_fresh(201);
    }
    service.assert_within_if_paused(start, SECOND);
    assert_eq!(service.runs.count(), 50);
}

pub(crate) async fn another_body_is_rejected(service: Service) {
    let json = r#"{"a":1,"b":2}"#;
    let replicas = [service.replica(), service.replica()];
    replicas[0].send("/", json).await.assert_fresh(201);
    for replica in &replicas {
        // The bytes of the body count, and not its meaning.
        for other in [r#"{"b":2,"a":1}"#, r#"{"a":1, "b":2}"#, r#"{"a":99}"#, ""] {
            let reply = replica.send("/", other).await;
            reply.assert_fresh(422);
            assert_eq!(reply.problem(), "urn:idempotency:key-reused");
            assert_eq!(reply.headers["content-type"], "application/problem+json");
            assert!(!reply.headers.contains_key("retry-after"));
        }
        replica.send("/", json).await.assert_replayed(201);
    }
    assert_eq!(service.runs.count(), 1);
}

pub(crate) async fn another_body_is_rejected_while_the_first_request_is_running(service: Service) {
    let service = service.with_long_lease();
    let replicas = [
        service.replica().next_run(Run::new().waits_at_gate()),
        service.replica(),
    ];
    let first = replicas[0].spawn("/", "tea");
    until(|| service.runs.count() == 1).await;
    let start = Instant::now();
    for replica in &replicas {
        assert_eq!(
            replica.send("/", "coffee").await.problem(),
            "urn:idempotency:key-reused"
        );
    }
    service.assert_within_if_paused(start, SECOND);
    replicas[0].open_gate();
    first.await.unwrap().assert_fresh(201);
    replicas[1].send("/", "tea").await.assert_replayed(201);
    assert_eq!(service.runs.count(), 1);
}

pub(crate) async fn duplicates_whose_clients_leave_do_not_disturb_the_first_request(
    service: Service,
) {
    let service = service.with_long_lease();
    let replicas = [
        service.replica().next_run(Run::new().delay_ms(500)),
        service.replica(),
    ];
    let first = replicas[0].spawn("/", "tea");
    until(|| service.runs.count() == 1).await;
    let leaving = send_to_all(&replicas, 2);
    sleep(Duration::from_millis(100)).await;
    leaving.iter().for_each(JoinHandle::abort);
    first.await.unwrap().assert_fresh(201);
    for replica in &replicas {
        replica.send("/", "tea").await.assert_replayed(201);
        assert_eq!(
            replica.send("/", "coffee").await.problem(),
            "urn:idempotency:key-reused"
        );
    }
    assert_eq!(service.runs.count(), 1);
}

/// In a burst, a store on a slow machine may be busy. Then the client gets a 503 or a 409, and retries.
fn spawn_with_retries(replica: &Replica, key: &str) -> JoinHandle<Reply> {
    let (replica, key) = (replica.clone(), key.to_owned());
    let deadline = Instant::now() + Duration::from_mins(1);
    tokio::spawn(async move {
        loop {
            let reply = replica.spawn_with("/", &key, "tea").await.unwrap();
            if !matches!(reply.status.as_u16(), 409 | 503) || Instant::now() > deadline {
                return reply;
            }
            sleep(SECOND).await;
        }
    })
}

/// Sends the same request many times, to the replicas in turn.
pub(crate) fn send_to_all(replicas: &[Replica; 2], count: usize) -> Vec<JoinHandle<Reply>> {
    (0..count)
        .map(|n| replicas[n % 2].spawn("/", "tea"))
        .collect()
}

/// Returns how many responses were replays. All of them must have this body.
pub(crate) async fn replays(sent: Vec<JoinHandle<Reply>>, body: &str) -> usize {
    let mut replays = 0;
    for reply in sent {
        let reply = reply.await.unwrap();
        assert_eq!((reply.status.as_u16(), reply.text().as_str()), (201, body));
        replays += usize::from(reply.is_replay());
    }
    replays
}
