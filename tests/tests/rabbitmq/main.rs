//! Consumers and publishers on RabbitMQ.

#![expect(
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod exchange;
mod payments;
mod consume;
mod killed;
mod outage;
mod publish;
mod shutdown;
mod unhandled;
mod unreadable;
