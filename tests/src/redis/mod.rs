//! Redis servers on free ports. They end with the test.

mod cluster;
mod sentinel;
mod server;

pub use self::{cluster::RedisCluster, sentinel::RedisSentinel, server::RedisServer};

/// Options for a store that runs workflows on these servers, which have no append-only file.
#[cfg(feature = "much-time")]
pub fn assuming_durable() -> idempotent_runtime::store::RedisOptions {
    idempotent_runtime::store::RedisOptions::new().assume_durable()
}
