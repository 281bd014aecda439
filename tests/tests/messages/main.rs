//! Messages that take effect once, and events that are published if their transaction commits. The
//! tests run on PostgreSQL and on SQLite, without a real message broker.

#![expect(
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod settings;
mod consumer;
mod inbox;
mod batch;
mod outbox;
mod table_names;
mod relay;
mod ordering;
mod outage;
mod killed_relays;
mod deadly_event;
mod in_process_bus;
mod broker;
mod message_service;

use idempotent_tests::on_both;

use self::message_service::MessageService as Fixture;
