//! The Redis store, and the cache and the lock in Redis.

#![expect(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod startup;
mod any_server;
mod settings;
mod data_loss;
mod permissions;
mod tls;
mod moving_slot;
mod cluster;
mod sentinel;
mod stored;
mod journals;
mod only_redis;
mod unreadable;
mod scripts;
mod round_trips;
mod wake_ups;
mod background;
mod cancel;
mod hang_up;
mod slow_link;
mod lost_replies;
mod outage;
mod busy;
mod service;
mod disturbances;
mod full;
mod rejections;
mod wrong_answers;
mod cache;
mod lock;
mod client;
mod fake_server;
