//! Handlers that record their responses in the application's own PostgreSQL transaction.

#![expect(
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod outcome;
mod surroundings;
mod lost_claim;
mod lease;
mod open_statement;
mod isolation;
mod roles;
mod wrapper;
mod misuse;
mod assert_atomic;
mod guide;
mod tokio_postgres;
mod without_tls;
mod crashes;
mod shop;
