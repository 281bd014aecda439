//! A service on a slow PostgreSQL, compared with the same handlers on plain sqlx.
//!
//! The long run takes its schedules from seeds: see "Long runs" in `tests/README.md`. The other tests
//! have short, fixed schedules, and assert only counts.

#![expect(
    clippy::indexing_slicing,
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "a test fails by panicking, and prints its results"
)]

mod comparison;
mod run;
mod service;
mod schedule;

use std::{env, ops::RangeInclusive, panic::catch_unwind, thread, time::Duration};

use idempotent_tests::http::Outcome::Fresh;
use parking_lot::Mutex;

use self::{
    comparison::Comparison,
    run::Results,
    schedule::{Fault, Period, Route, Schedule},
};

/// How many seeds run at the same time, in each round. A later round repeats the seeds for which the
/// machine was too busy. The server has enough connections for eight seeds.
const CONCURRENT_SEEDS: [usize; 4] = [8, 4, 2, 1];

#[test]
#[ignore = "a long run: set SLOW_POSTGRES_SEEDS"]
fn random_schedules() {
    let mut not_judged: Vec<_> = chosen_seeds().collect();
    let failed = Mutex::new(Vec::new());
    for threads in CONCURRENT_SEEDS {
        let seeds = Mutex::new(not_judged.into_iter());
        let next_seed = || seeds.lock().next();
        let repeated = Mutex::new(Vec::new());
        let judge_seeds = || {
            while let Some(seed) = next_seed() {
                match catch_unwind(|| passes(seed)) {
                    Ok(Some(true)) => {}
                    Ok(Some(false)) | Err(_) => failed.lock().push(seed),
                    Ok(None) => repeated.lock().push(seed),
                }
            }
        };
        thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(judge_seeds))));
        not_judged = repeated.into_inner();
    }
    assert_eq!(failed.into_inner(), [0; 0], "these seeds have failed");
    assert_eq!(
        not_judged, [0; 0],
        "the machine was too busy for these seeds"
    );
}

/// One seed such as `17`, or a range such as `1-200`.
fn chosen_seeds() -> RangeInclusive<u64> {
    let seeds = env::var("SLOW_POSTGRES_SEEDS").unwrap();
    let (first, last) = seeds.split_once('-').unwrap_or((&seeds, &seeds));
    first.parse().unwrap()..=last.parse().unwrap()
}

/// Returns `None` if the machine was too busy to judge.
#[tokio::main(flavor = "current_thread")]
async fn passes(seed: u64) -> Option<bool> {
    let comparison = Comparison::run(Schedule::random(seed)).await;
    if comparison.was_machine_busy() && comparison.has_no_doubled_row() {
        println!(
            "SLOW_POSTGRES_SEEDS={seed} is repeated, because the machine was busy\n{comparison}"
        );
        return None;
    }
    let broken = comparison.broken_promises();
    println!("SLOW_POSTGRES_SEEDS={seed} breaks {broken:?}\n{comparison}");
    Some(broken.is_empty())
}

/// Asserts that nothing happens twice, and returns the results with the attribute.
async fn compare(schedule: Schedule) -> Results {
    let comparison = Comparison::run(schedule).await;
    println!("{comparison}");
    assert!(comparison.has_no_doubled_row());
    assert!(comparison.has_no_missing_row());
    assert_eq!(comparison.ours.second_runs, 0);
    comparison.ours
}

/// Counts the failed requests that were sent in this second of the schedule, or later.
fn failures_since(second: u64, results: &Results) -> usize {
    (results.attempts.iter())
        .filter(|attempt| attempt.has_failed() && attempt.sent_at.as_secs() >= second)
        .count()
}

fn late_replies(millis: u64) -> Fault {
    Fault::LateReplies(Duration::from_millis(millis))
}

fn slow_logins(per_second: u32) -> Period {
    Fault::SlowLogins { per_second }.between(0, 15)
}

#[tokio::test]
async fn slow_commits_fail_no_request() {
    let slow_commits = Fault::SlowCommits(Duration::from_millis(1300));
    let results = compare(Schedule::fixed(
        Route::Plain,
        8,
        &[slow_commits.between(1, 16)],
    ))
    .await;
    assert_eq!(failures_since(0, &results), 0);
}

#[tokio::test]
async fn a_long_handler_runs_once_while_commits_are_slow() {
    let slow_commits = Fault::SlowCommits(Duration::from_secs(2));
    let mut schedule = Schedule::fixed(Route::Plain, 8, &[slow_commits.between(3, 42)]);
    schedule.has_long_requests = true;
    compare(schedule).await;
}

/// The delay is more than the 250 ms after which the store suspects a dead connection.
#[tokio::test]
async fn late_replies_fail_no_request() {
    let faults = [late_replies(300).between(0, 15), slow_logins(4)];
    let results = compare(Schedule::fixed(Route::Plain, 2, &faults)).await;
    assert_eq!(failures_since(0, &results), 0);
    assert!(results.logins <= 20);
}

#[tokio::test]
async fn a_pause_fails_no_transaction() {
    let faults = [Fault::Pause.between(0, 7), slow_logins(4)];
    let results = compare(Schedule::fixed(Route::Transaction, 5, &faults)).await;
    assert_eq!(failures_since(0, &results), 0);
    assert!(results.logins <= 10);
}

#[tokio::test]
async fn plain_requests_recover_from_a_pause() {
    let faults = [Fault::Pause.between(0, 7), slow_logins(2)];
    let results = compare(Schedule::fixed(Route::Plain, 5, &faults)).await;
    assert_eq!(failures_since(12, &results), 0);
    assert!(results.logins <= 30);
}

#[tokio::test]
async fn plain_requests_recover_from_a_pause_although_replies_stay_late() {
    let faults = [
        Fault::Pause.between(0, 7),
        late_replies(300).between(7, 15),
        slow_logins(4),
    ];
    let results = compare(Schedule::fixed(Route::Plain, 2, &faults)).await;
    assert_eq!(failures_since(12, &results), 0);
    assert!(results.logins <= 30);
}

/// The renewals of the waiting requests must not take the pool from their handlers. A request that
/// loses its claim gets a replay from the second replica.
#[tokio::test]
async fn own_transactions_that_wait_for_the_pool_keep_their_claims() {
    let faults = [late_replies(300).between(1, 19)];
    let results = compare(Schedule::fixed(Route::OwnTransaction, 15, &faults)).await;
    let attempts = results.attempts.iter();
    assert_eq!(attempts.filter(|it| it.outcome != Fresh(200)).count(), 0);
}
