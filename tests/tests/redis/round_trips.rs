//! How many round trips and commands a request needs.

use std::time::Duration;

use idempotent_runtime::store::{
    Token,
    unstable::claim_rules::{ClaimOutcome, CompleteOutcome},
};
use idempotent_tests::{
    payments::{Payments, settings},
    redis::RedisServer,
    service::{Run, Service},
    store::{claim, key, record},
    wait::eventually,
};
use tokio::time::sleep;

use super::client::{Client, proxied, store, store_at};

#[tokio::test]
async fn a_first_request_needs_two_round_trips_and_a_replay_one() {
    let server = RedisServer::start();
    let (proxy, url) = proxied(&server);
    let store = store_at(&url).await;
    // At the first record, the server does not know the script yet.
    for (n, trips, bytes) in [(0, 3, 100), (1, 2, 100), (2, 2, 5_000), (3, 2, 100)] {
        let client = Client {
            store: &store,
            key: key(n),
        };
        let before = proxy.round_trips();
        let token = Token::unique();
        let claimed = client.claim(claim(token)).await.unwrap();
        assert_eq!(claimed, ClaimOutcome::Claimed);
        let completed = client.complete(token, record(bytes)).await.unwrap();
        assert_eq!(completed, CompleteOutcome::Stored);
        assert_eq!(proxy.round_trips() - before, trips, "first request {n}");

        let before = proxy.round_trips();
        let replayed = client.claim(claim(Token::unique())).await.unwrap();
        assert_eq!(replayed, ClaimOutcome::Completed(record(bytes)));
        assert_eq!(proxy.round_trips() - before, 1, "replay {n}");
    }
}

#[tokio::test]
async fn a_replay_of_16_kib_needs_one_round_trip() {
    let server = RedisServer::start();
    let (proxy, url) = proxied(&server);
    let client = Client {
        store: &store_at(&url).await,
        key: key(1),
    };
    client
        .complete(Token::unique(), record(16 << 10))
        .await
        .unwrap();
    let before = proxy.round_trips();
    let replayed = client.claim(claim(Token::unique())).await.unwrap();
    assert_eq!(replayed, ClaimOutcome::Completed(record(16 << 10)));
    assert_eq!(proxy.round_trips() - before, 1);
}

#[tokio::test]
async fn a_claim_needs_no_script_and_a_record_one() {
    // The script writes a small record with `SET`. A large one is sent by `SET`, and the script
    // renames it.
    commands_of(100, 30, 0).await;
    commands_of(5_000, 30, 10).await;
}

async fn commands_of(bytes: usize, sets: u32, renames: u32) {
    let server = RedisServer::start();
    let store = store(&server).await;
    server.cli(&["CONFIG", "RESETSTAT"]);
    let calls = |command: &str| {
        let stats = server.cli(&["INFO", "commandstats"]);
        let line = format!("cmdstat_{command}:calls=");
        let count = stats.lines().find_map(|stat| stat.strip_prefix(&*line));
        count.map_or(0, |count| {
            let count = count.split(',').next().unwrap();
            count.parse::<u32>().unwrap()
        })
    };
    for n in 0..10 {
        let client = Client {
            store: &store,
            key: key(n),
        };
        let token = Token::unique();
        client.claim(claim(token)).await.unwrap();
        client.complete(token, record(bytes)).await.unwrap();
        client.claim(claim(Token::unique())).await.unwrap();
    }
    // Each request needs `SET` for its claim, its record and its replay.
    assert_eq!((calls("set"), calls("rename")), (sets, renames));
    assert_eq!((calls("evalsha"), calls("eval")), (10, 1));
}

/// Most duplicates wait for another request of their process, and do not ask the server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicates_on_two_replicas_need_few_round_trips() {
    let server = RedisServer::start();
    let [one, two] = [proxied(&server), proxied(&server)];
    let mut service = Service::on([store_at(&one.1).await, store_at(&two.1).await]);
    service.settings = service.settings.store_timeout(Duration::from_secs(1));
    let replicas = [0, 1].map(|_| service.replica().other_runs(Run::new().delay_ms(200)));
    let mut before = 0;
    // The first round opens the connections on which waiting requests are woken.
    for key in ["a", "b"] {
        before = one.0.round_trips() + two.0.round_trips();
        let sent: Vec<_> = (0..8)
            .map(|n| replicas[n % 2].spawn_with("/", key, "x"))
            .collect();
        for reply in sent {
            assert_eq!(reply.await.unwrap().status, 201);
        }
    }
    let needed = one.0.round_trips() + two.0.round_trips() - before;
    assert!(needed <= 10, "{needed} round trips");
}

#[tokio::test]
async fn each_call_adds_two_round_trips_and_the_input_none() {
    let server = RedisServer::start();
    let (proxy, url) = proxied(&server);
    let store = store_at(&url).await;
    Payments::on(store)
        .assert_round_trips(|| proxy.round_trips())
        .await;
}

#[tokio::test]
async fn only_a_runtime_with_a_workflow_and_a_worker_asks_for_due_journals() {
    let server = RedisServer::start();
    let (proxy, url) = proxied(&server);
    let store = store_at(&url).await;
    let before = proxy.round_trips();
    let _without_workflows = Service::on([store.clone()]).replica_with(settings());
    let _without_worker = Payments::on(store.clone());
    sleep(Duration::from_millis(500)).await;
    assert_eq!(proxy.round_trips(), before);

    let _with_worker = Payments::with_worker(store);
    eventually("the worker asks", async || proxy.round_trips() > before + 3).await;
}

#[tokio::test]
async fn an_idle_worker_needs_one_command_to_look_for_due_journals() {
    let server = RedisServer::start();
    let (proxy, url) = proxied(&server);
    let store = store_at(&url).await;
    let before = proxy.round_trips();
    let _worker = Payments::with_worker(store);
    eventually("the worker asks", async || proxy.round_trips() > before + 3).await;
    let commands = server.cli(&["INFO", "commandstats"]);
    assert!(!commands.contains("cmdstat_zrange:"), "{commands}");
}
