//! The stores in PostgreSQL and SQLite.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod migrations;
mod startup;
mod privileges;
mod postgres_settings;
mod pragmas;
mod stored;
mod journals;
mod lists;
mod round_trips;
mod contract;
mod group_commit;
mod queues;
mod lease;
mod clock;
mod cancel;
mod outage;
mod connections;
mod serializable;
mod plans;
mod purge;
mod snapshot;
mod background;
mod editable_database;
mod stores;
mod tables;

use self::editable_database::EditableDatabase as Fixture;
