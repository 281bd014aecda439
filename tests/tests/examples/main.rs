//! The example programs and the guide's shutdown, tested as separate processes.

#![expect(
    clippy::indexing_slicing,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod first_service;
mod hello;
mod first_workflow;
mod outbox;
mod demos;
mod browser;
mod existing_service;
mod shutdown;
mod signal;
mod production;
mod recipes;
mod streaming;
mod schemas;
mod orders;
mod databases;
mod storm;
mod sample;
