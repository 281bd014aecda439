//! Messages that take effect once, and events that are published if their transaction commits. The
//! tests run on PostgreSQL and on SQLite, without a real message broker.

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
        reason = "only the tests of the relay or on PostgreSQL use some helpers"
    )
)]

mod settings;
mod consumer;
mod inbox;
#[cfg(feature = "much-time")]
mod retention;
mod batch;
mod outbox;
#[cfg(feature = "much-time")]
mod table_names;
#[cfg(feature = "much-time")]
mod relay;
#[cfg(feature = "much-time")]
mod ordering;
#[cfg(feature = "much-time")]
mod outage;
#[cfg(feature = "much-time")]
mod killed_relays;
#[cfg(feature = "much-time")]
mod deadly_event;
#[cfg(feature = "much-time")]
mod statistics;
#[cfg(feature = "much-time")]
mod two_relays;
mod in_process_bus;
mod broker;
mod message_service;

use idempotent_tests::on_both;

use self::message_service::MessageService as Fixture;
