//! Services that are killed while they handle requests and messages.

#![expect(
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod checkout;
mod killed;
mod server;
mod payment;
mod retry;
mod points;
mod database;
mod service;
mod shop;
