//! PostgreSQL servers for tests. Each has a free port and a directory of its own, and ends with its
//! value.

mod database;
mod server;

pub use self::{
    database::{
        PARTITIONS, PostgresDatabase, delay_commits, delay_new_tables, proxied,
        steal_claims_on_insert, with_acquire_timeout,
    },
    server::PostgresServer,
};
