//! Handlers that record their responses in the application's own PostgreSQL transaction.

#![expect(
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod outcome;
mod lost_claim;
mod open_statement;
mod isolation;
mod misuse;
mod guide;
mod tokio_postgres;
mod crashes;
mod shop;
