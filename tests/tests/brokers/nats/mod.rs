//! Behaviour that only NATS has.

mod consume;
mod formats;
mod position;
mod publish;
mod setup;
mod unreadable;
mod stream;

pub(crate) use self::stream::{TestStream, stream_name};
