//! Sends and receives messages through NATS JetStream. The publisher sends the events of an outbox
//! to a stream, and the consumer pulls them from there. Each of them has its own `Connection`.

mod consumer;
mod publisher;
mod message;
mod topology;
mod check;
mod connection;

pub use self::{consumer::Nats, publisher::NatsPublisher};
