//! Random histories of requests to plain `#[idempotent]` handlers.
//!
//! Several callers send the same keys with different payloads to three replicas. Duplicates wait,
//! clients disconnect, and handlers fail or panic. Replicas freeze and crash. The store is slow,
//! busy or down, and loses commands, replies or all its data.
//!
//! `promises.rs` states the promises of the guide's `guarantees.md`.
//!
//! `HISTORY_SEED=n` runs and prints one history. `HISTORIES=100000` runs more of them.

#![expect(
    clippy::indexing_slicing,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod history;
mod replica;
mod connection;
mod promises;
mod world;
mod process;

use idempotent_tests::{history::Histories, stored_form::StoredForm};

const HISTORIES: Histories = Histories {
    run: |seed| history::run(seed, StoredForm::Plaintext),
    count: 3000,
    situations: &[
        "gets Slow",
        "gets Busy",
        "gets Lossy",
        "gets Refused",
        "gets Silent",
        "gets Frozen",
        "gets Crashed",
        "the store loses its data",
        "the command is lost",
        "the reply is lost",
        "disconnects before its run",
        "disconnects after its run has begun",
        "ends with Failure",
        "ends with Panic",
        "ends with UnknownOutcome",
        "ends with LargeResponse",
        "finds the claim of another request",
        "runs after it has waited",
        "gets a replay although it has run",
        "runs again: it fails open",
        "runs again: the first run had failed open",
        "runs again: the lease of the first run has expired",
        "runs again: the store has lost its data",
        "in-flight",
        "key-reused",
        "outcome-unknown",
        "response-unavailable",
        "store-unavailable",
    ],
};

#[test]
fn a_handler_runs_twice_only_where_the_guide_says_so() {
    HISTORIES.check();
}

#[test]
fn a_seed_gives_the_same_log_twice() {
    HISTORIES.assert_repeatable();
}

#[cfg(feature = "servers")]
mod encrypted {
    use super::{Histories, StoredForm, history};

    const HISTORIES: Histories = Histories {
        run: |seed| history::run(seed, StoredForm::Ciphertext),
        count: 500,
        situations: &[
            "runs after it has waited",
            "runs again: it fails open",
            "in-flight",
            "key-reused",
            "outcome-unknown",
        ],
    };

    #[test]
    fn a_handler_runs_twice_only_where_the_guide_says_so() {
        HISTORIES.check();
    }

    #[test]
    fn a_seed_gives_the_same_log_twice() {
        HISTORIES.assert_repeatable();
    }
}
