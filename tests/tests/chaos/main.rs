//! Random faults: replicas of the fixture `orders` share a Redis server. They are killed, frozen
//! and disconnected while clients send duplicates.
//!
//! `CHAOS_SEED=n` repeats the faults of an earlier run. `CHAOS_OPERATIONS=n` continues until the
//! clients have placed this number of orders.

#![expect(
    clippy::indexing_slicing,
    clippy::panic,
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "a test fails by panicking, and prints its seed"
)]

mod round;
mod client;
mod fault;
mod check;
mod cluster;
mod history;

use std::{
    env,
    hash::{BuildHasher, RandomState},
};

use self::{
    cluster::Mode,
    round::{Plan, round},
};

fn number(name: &str) -> Option<u64> {
    let value = env::var(name).ok()?;
    Some(
        value
            .parse()
            .unwrap_or_else(|_| panic!("{name} is a number, not {value:?}")),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn no_order_is_created_twice_except_in_the_documented_cases() {
    let seed = number("CHAOS_SEED").unwrap_or_else(|| RandomState::new().hash_one(()));
    println!("CHAOS_SEED={seed}");
    let operations = usize::try_from(number("CHAOS_OPERATIONS").unwrap_or_default()).unwrap();
    let plan = |mode| Plan {
        mode,
        seed,
        operations: operations / 2,
    };
    let reports: [_; 2] = tokio::join!(round(plan(Mode::Open)), round(plan(Mode::Closed))).into();
    for report in &reports {
        println!("{report}");
    }
    for report in &reports {
        let broken = &report.findings.broken;
        let some: Vec<_> = broken.iter().take(5).map(String::as_str).collect();
        assert!(
            broken.is_empty(),
            "CHAOS_SEED={seed}: {report}\n\n{}",
            some.join("\n\n")
        );
        assert_eq!(report.keys_without_expiry, 0);
        assert!(report.operations > 300, "{report}");
        assert!(
            report.findings.undisturbed > report.operations / 10,
            "{report}"
        );
        assert!(
            report.failed > 100,
            "the faults have disturbed no request: {report}"
        );
    }
}
