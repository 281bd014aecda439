//! `kill -9` at every step of a request.
//!
//! `CRASH_ROUNDS=100` runs more rounds. `CRASH_SEED=n` repeats the random times of an earlier run.

use std::{
    collections::BTreeMap,
    env,
    hash::{BuildHasher, RandomState},
    time::Duration,
};

use futures_util::stream::{self, StreamExt as _};
use idempotent_tests::{
    postgres::PostgresDatabase, process::Kill, random::Random, redis::RedisServer,
};

use crate::{
    database::Storage,
    payment::{self, Client},
    points::Mode,
    retry::kill_and_retry,
};

/// The first round kills each service exactly at its point, the others a little later.
const ROUNDS: u64 = 3;
/// The longest time between a point and the kill, in microseconds. A whole request takes less.
const LATEST: u64 = 4000;
/// How many services run at the same time.
const SERVICES: usize = 8;

fn number(name: &str) -> Option<u64> {
    let value = env::var(name).ok()?;
    Some(value.parse().unwrap_or_else(|_| panic!("{name}={value}")))
}

#[expect(clippy::print_stdout, reason = "the seed repeats a failure")]
pub(crate) fn seeded_random() -> Random {
    let seed = number("CRASH_SEED").unwrap_or_else(|| RandomState::new().hash_one(()));
    println!("CRASH_SEED={seed}");
    Random::new(seed)
}

async fn kill_at_every_point(storage: Storage, mode: Mode) {
    let mut random = seeded_random();
    let points = mode.points();
    assert!(points.len() >= 20, "{} points", points.len());
    let rounds = number("CRASH_ROUNDS").unwrap_or(ROUNDS);
    let cases: Vec<_> = (0..rounds)
        .flat_map(|round| {
            points
                .iter()
                .enumerate()
                .map(move |(at, &point)| (round, at, point))
        })
        .map(|(round, at, point)| {
            // Short times are as likely as long ones, because a commit takes less than a
            // millisecond.
            let most = LATEST >> random.between(0, 6);
            let after = if round == 0 {
                0
            } else {
                random.between(0, most)
            };
            (format!("{mode:?}-{at}-{round}"), point, after)
        })
        .collect();
    let killed = stream::iter(&cases).map(async |(name, point, after)| {
        let database = storage.database(name).await;
        kill_and_retry(&database, mode, *point, Duration::from_micros(*after)).await;
    });
    let killed = killed.buffer_unordered(SERVICES).count().await;
    assert_eq!(killed, cases.len());
}

/// Kills services at random moments of a payment in three steps.
#[expect(clippy::print_stdout, reason = "shows where the kills have landed")]
async fn kill_during_payments(storage: Storage) {
    let mut random = seeded_random();
    let mut cases = Vec::new();
    for round in 0..number("CRASH_ROUNDS").unwrap_or(ROUNDS) {
        for point in payment::POINTS {
            let most = LATEST >> random.between(0, 4);
            let after = if round < 2 {
                0
            } else {
                random.between(0, most)
            };
            let kill = Kill {
                at: point.to_owned(),
                after: Duration::from_micros(after),
            };
            // The first two rounds kill exactly at each point, once for each kind of client.
            let client = if round % 3 == 1 {
                Client::GivesUp
            } else {
                Client::Retries
            };
            cases.push((format!("payment-{}", cases.len()), kill, client));
        }
    }
    let killed = stream::iter(cases).map(async |(name, kill, client)| {
        let database = storage.database(&name).await;
        (
            payment::kill_and_check(&database, kill, client).await,
            client,
        )
    });
    let mut counts = BTreeMap::<_, usize>::new();
    for outcome in killed.buffer_unordered(SERVICES).collect::<Vec<_>>().await {
        *counts.entry(outcome).or_default() += 1;
    }
    for ((state, client), count) in &counts {
        println!("{count:>4} {state}; client: {client:?}");
    }
    let is_charge_in_doubt = |(state, _): &(String, _)| state == "effects: 2, charge in doubt";
    assert!(counts.keys().any(is_charge_in_doubt));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_payment_on_postgres_is_charged_once_and_finished_by_a_retry_or_the_worker() {
    let database = PostgresDatabase::new().await;
    kill_during_payments(Storage::postgres(database.url(), database.pool(10)).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_payment_on_redis_is_charged_once_and_finished_by_a_retry_or_the_worker() {
    kill_during_payments(Storage::Redis(RedisServer::start())).await;
}

async fn kill_at_every_point_on_postgres(mode: Mode) {
    let database = PostgresDatabase::new().await;
    let storage = Storage::postgres(database.url(), database.pool(10)).await;
    kill_at_every_point(storage, mode).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_on_postgres_has_one_effect_after_a_crash() {
    kill_at_every_point_on_postgres(Mode::Transactional).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_on_sqlite_has_one_effect_after_a_crash() {
    kill_at_every_point(Storage::Sqlite, Mode::Transactional).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stored_response_on_postgres_is_replayed_after_a_crash() {
    kill_at_every_point_on_postgres(Mode::Leased).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stored_response_on_sqlite_is_replayed_after_a_crash() {
    kill_at_every_point(Storage::Sqlite, Mode::Leased).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stored_response_on_redis_is_replayed_after_a_crash() {
    kill_at_every_point(Storage::Redis(RedisServer::start()), Mode::Leased).await;
}
