//! Workflows. The tests use the shop and the provider of `idempotent_tests`.

#![expect(
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod steps;
mod worker;
mod waiting;
mod in_transaction;

use idempotent_tests::each_store;
