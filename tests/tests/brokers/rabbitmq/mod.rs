//! Behaviour that only RabbitMQ has.

mod binding;
mod consume;
mod copies;
mod formats;
mod guide;
mod publish;
mod setup;
mod unreadable;
mod exchange;

pub(crate) use self::exchange::TestExchange;
