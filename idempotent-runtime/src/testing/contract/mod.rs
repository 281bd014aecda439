//! Checks that a store follows the rules of the `Store` trait.

mod commands;
mod lifetimes;
mod concurrency;
mod swaps;
mod index;
mod schedule;
mod journals;
mod requests;

use std::{collections::BTreeSet, sync::Arc};

use self::requests::TestRequests;
use crate::store::Store;

/// Checks that the stores made by `make_store` follow every rule of the [`Store`] trait.
///
/// The stores may share a server, because no key is used twice. Some checks wait until entries
/// expire, which takes a few seconds. If the store uses Tokio's clock,
/// `#[tokio::test(start_paused = true)]` makes them fast.
///
/// If the store has journals, they are checked too. The store may hold
/// other journals. The checks delete their own journals, and leave claims and records to expire.
///
/// If the store keeps its entries in memory, use `#[tokio::test(flavor = "multi_thread")]` instead,
/// so that the commands really run at the same time.
///
/// # Panics
///
/// If the store breaks a rule. The message lists, for each violation, what the store did and what
/// the contract requires.
///
/// ```
/// use idempotent_runtime::{MemoryStore, testing};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// // In your crate: #[tokio::test] async fn is_a_store() { .. }
/// testing::contract(async || MemoryStore::new()).await;
/// # }
/// ```
pub async fn contract<S: Store>(make_store: impl AsyncFn() -> S) {
    // Each group of checks has a store of its own. So if the store never releases a lock, only one
    // group fails.
    let requests = async || TestRequests::new(Arc::new(make_store().await));
    let mut violations = BTreeSet::new();
    commands::check_answers(&requests().await, &mut violations).await;
    lifetimes::check(&requests().await, &mut violations).await;
    commands::check_records(&requests().await, &mut violations).await;
    concurrency::check_races(&requests().await, &mut violations).await;
    concurrency::check_cancellation(&requests().await, &mut violations).await;
    swaps::check(&requests().await, &mut violations).await;
    journals::check(&requests().await, &mut violations).await;
    index::check(&requests().await, &mut violations).await;
    schedule::check(&requests().await, &mut violations).await;
    let violations: Vec<_> = violations.into_iter().collect();
    assert!(
        violations.is_empty(),
        "the store breaks rules:\n{}",
        violations.join("\n")
    );
}
