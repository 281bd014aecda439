//! SeaORM in the transaction of a handler, a step and a consumer.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]
#![expect(
    clippy::duplicate_mod,
    reason = "a handler names its database, so `shared` is compiled for each"
)]

mod postgres;
mod sqlite;
mod entity;
