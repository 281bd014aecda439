//! Encryption of records and journals.

#![expect(
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod keys;
mod dumps;
mod forgery;
mod rotation;
mod wrong_key;
mod commit_by_hand;
mod full_memory;
mod wrapper;
mod round_trips;
mod replica;
mod handlers;
mod stores;
