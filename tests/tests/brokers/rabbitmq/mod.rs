//! Behaviour that only RabbitMQ has.

mod consume;
mod formats;
mod publish;
mod setup;
mod unreadable;
mod exchange;

pub(crate) use self::exchange::TestExchange;
