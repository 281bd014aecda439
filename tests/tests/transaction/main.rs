//! Handlers with a transaction, on PostgreSQL and on SQLite.

#![expect(
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]
#![cfg_attr(
    not(feature = "servers"),
    allow(
        dead_code,
        unused_imports,
        reason = "only the tests on PostgreSQL use some helpers"
    )
)]

mod setup;
mod outcome;
mod hidden_rollback;
mod errors;
mod options;
mod without_key;
mod duplicates;
mod misuse;
mod disconnect;
mod shutdown;
mod after_commit;
mod upload;
#[cfg(feature = "servers")]
mod pool;
#[cfg(feature = "servers")]
mod server;
#[cfg(feature = "servers")]
mod tenants;
#[cfg(feature = "servers")]
mod dead_connections;
#[cfg(feature = "servers")]
mod full_pool;
mod order_service;

use idempotent_tests::on_both;

use self::order_service::OrderService as Fixture;
