//! What a version stores, the next version must read. `fixtures/1` has the bytes of format 1.
//!
//! Never change a fixture to make a test pass: stores in production have these bytes. A new format
//! gets a new folder, and the old folder stays as long as the old format is read.
//!
//! At first, only calls had a digest of their input. `fixtures/1/with_inputs` has journals as they
//! are written now, with a digest in each step. The journals without it must still finish.

#![expect(
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod keys;
mod entries;
mod payments;
mod waits;
mod encrypted;
mod checkout;
#[cfg(feature = "servers")]
mod postgres;
mod newer_version;
mod notes;
mod messages;
mod intent;
mod recorded_service;
mod store;
mod fixture;
