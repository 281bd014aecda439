//! Random histories of one idempotency key whose workflow pays in steps.
//!
//! Replicas crash, freeze and drain, the store and the providers fail, and weeks pass. A customer
//! changes the request, or never retries. An operator decides, pauses, resumes and cancels. Some
//! workflows wait for a customer who pays at any moment, while webhooks are early, late, doubled,
//! forged or lost. Some are started by a job, which repeats itself and changes its input.
//!
//! The promises: a purchase has at most one charge, nothing is shipped unpaid, and every charge is
//! finished or listed. Only a request or the job begins a purchase, and `start` tells the truth.
//! Nothing is released while the customer can pay, and no payment is cancelled without a reason. A
//! check follows each wake-up, no wake-up shortens the backoff after crashes, and waiting causes no
//! skip. Once the faults have ended, the worker finishes every stored input, and the books balance.
//!
//! `HISTORY_SEED=n` runs and prints one history. `HISTORIES=1000000` runs more of them.

#![expect(
    clippy::indexing_slicing,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod history;
mod operator;
mod replica;
mod webhook;
mod workflow;
mod call;
mod customer;
mod connection;
mod process;
mod world;
mod input;
mod wait;
mod provider;
mod ledger;

use idempotent_tests::{history::Histories, stored_form::StoredForm};

const HISTORIES: Histories = Histories {
    run: |seed| history::run(seed, StoredForm::Plaintext),
    count: 10_000,
    situations: SITUATIONS,
};

const SITUATIONS: &[&str] = &[
    "crashes before a command",
    "crashes after a command",
    "crashes after a call",
    "freezes before a command",
    "freezes after a command",
    "freezes after a call",
    "the command is lost",
    "the reply is lost",
    "the reply is late",
    "late swap to a journal in doubt: written",
    "late swap to a journal in doubt: rejected",
    "late swap to a record: written",
    "fails with Diverged",
    "fails with LeaseLost",
    "fails with Misuse",
    "fails with StoreUnavailable",
    "fails with Timeout",
    "fails with OutcomeUnknown",
    "fails with ShuttingDown",
    "drops the step",
    "panics",
    "answers the error with Ok",
    "the customer never retries",
    "worker has an old list",
    "worker returns 201",
    "worker returns 402",
    "worker returns 424",
    "skips Charge: it is too late",
    "skips Ship: it is too late",
    "skips Charge: the workflow is cancelled",
    "skips Ship: the workflow is cancelled",
    "crashes after its drain",
    "crashes during its drain",
    "pauses: Ok",
    "resumes: Ok",
    "cancels: Ok",
    "finds the journal parked: NeedsDecision",
    "finds that the journal keeps crashing",
    "workflow-failed",
    "workflow-parked",
    "steps-diverged",
    "connection refused",
    "declined",
    "repeats its answer",
    "takes effect late",
    "books ChargeElsewhere",
    "books Instalment",
    "books Refund",
    "books Ship in purchase 2",
    "responds 201",
    "responds 402",
    "responds 404",
    "responds 424",
    "replays 201",
    "replays 410",
    "key-reused",
    "outcome-unknown",
    "decides the result: Ok",
    "decides no effect: Ok",
    "decides to close: Ok",
    "decides no effect: Err(Conflict)",
    "decides to close: Err(Conflict)",
    "operator refunds",
    "the record is forgotten",
    "the record has expired",
    // Waits
    "request checks: None",
    "worker checks: None",
    "checks: Some(Paid)",
    "checks: Some(Abandoned)",
    "checks: Some(Cancelled)",
    "crashes during a check",
    "freezes during a check",
    "gets an error from its check",
    "gets no answer to its check",
    "the wait returns Waiting",
    "the wait returns LeaseLost",
    "tries to release during its wait",
    "responds 202",
    "the customer pays between checks",
    "the customer pays during a check",
    "the customer pays while the cancel is on its way",
    "the customer begins a debit while the cancel is on its way",
    "the debit succeeds",
    "the debit fails",
    "books Release",
    "step Cancel fails",
    "is not late, because it has waited",
    // Waits for a payment
    "reads the payment: Paid",
    "reads the payment: Closed",
    "reads the payment: Processing",
    "cancels a payment that was declined",
    "cancels a payment that has expired",
    "cancels a payment for an operator",
    "the payment is still open",
    // Wake-ups
    "the webhook is lost",
    "the webhook is doubled",
    "gets a forged webhook",
    "gets a webhook outside a wait",
    "gets a webhook without a journal",
    "has woken: Err(Store)",
    "wake-up ends the interval",
    "wake-up marks a journal that has an owner",
    "wake-up marks a journal whose lease has ended",
    "wake-up comes during the backoff after crashes",
    "late wake-up",
    // Starts
    "has started: Ok(()) in purchase 1",
    "has started: Ok(()) in purchase 2",
    "has started: Err(WorkflowIdTaken)",
    "has started: Err(Store)",
    "two replicas get the purchase at once",
];

#[test]
fn every_history_ends_by_itself_with_one_charge_and_balanced_books() {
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
        count: 400,
        situations: &[
            "worker returns 201",
            "replays 201",
            "key-reused",
            "worker checks: None",
            "pauses: Ok",
        ],
    };

    #[test]
    fn every_history_ends_by_itself_with_one_charge_and_balanced_books() {
        HISTORIES.check();
    }

    #[test]
    fn a_seed_gives_the_same_log_twice() {
        HISTORIES.assert_repeatable();
    }
}
